//! Implements the watcher, which polls the store and records each lock and its expiry in the
//! journal.

use std::time::Duration;

use distlock::{LockError, LockManager};
use redis::cmd;
use tokio::time::sleep;

use crate::client::{MARK, ttl};
use crate::scale::scaled;
use crate::settings::Topology;
use crate::timestamp::Timestamp;
use crate::world::World;

/// The pause between two snapshots. It is short, so that each lease is sampled many times.
pub(crate) const PAUSE: Duration = Duration::from_millis(10);
/// The interval between `LockManager::list` calls. It is longer than [`PAUSE`], because each call
/// takes many requests.
pub(crate) const LIST_PAUSE: Duration = Duration::from_millis(100);

/// The maximum valid ttl for any entry, except the in-progress markers of at-most-once calls.
/// Fencing tokens are stored for an hour. The extra seconds allow for the server's clock jumping
/// from 5 s ahead to 5 s behind.
const MAX_TTL_MILLIS: i64 = (60 * 60 + 11) * 1_000;
/// The extra ttl allowed for the in-progress markers of at-most-once calls. They are kept one
/// minute longer than other entries, or two minutes longer once the function has run for 20 s.
const MAX_HORIZON_MILLIS: i64 = 2 * 60 * 1_000;

/// Takes an atomic snapshot of Redis. Returns the server's time, and an [`Entry`] for each key.
const SNAPSHOT_SCRIPT: &str = "
    local time, all = redis.call('TIME'), {}
    -- There may be thousands of saved results. One is of interest only if it has no expiry.
    local function matters(name)
        return string.sub(name, -7) ~= ':result' or redis.call('PTTL', name) < 0
    end
    for _, name in ipairs(redis.call('KEYS', '*')) do
        if matters(name) then
            local has = {}
            local kind = redis.call('TYPE', name).ok
            if kind == 'string' then
                has = {redis.call('GET', name)}
            elseif kind == 'zset' then
                has = redis.call('ZRANGE', name, 0, -1, 'WITHSCORES')
            end
            all[#all + 1] = {name, redis.call('PTTL', name), has}
        end
    end
    return {time[1] * 1000 + math.floor(time[2] / 1000), all}
";

/// A key's name, its ttl in milliseconds, and either its value or its members and scores.
pub(crate) type Entry = (String, i64, Vec<String>);

/// Polls the store forever. With a single server, this reads the keys directly, which gives an
/// atomic snapshot and doesn't depend on the code under test.
pub(crate) async fn watch(world: &World) {
    loop {
        // The connection fails when the server goes down, so reconnect.
        if let Some(backend) = world.backend() {
            backend.watch(world).await;
        } else if matches!(world.topology, Topology::Single | Topology::Bare) {
            let _ = poll_snapshots(world, &world.servers()[0].url()).await;
        } else {
            let _ = list_locks(world).await;
        }
        sleep(scaled(PAUSE)).await;
    }
}

pub(crate) async fn list_locks(world: &World) -> Result<(), LockError> {
    let manager = LockManager::builder()
        .url(world.url(&[]))
        .ttl(ttl())
        .build()
        .await?;
    loop {
        let sent = Timestamp::now();
        // Ignore errors, because listing fails during some faults and the manager reconnects
        // automatically.
        if let Ok(locks) = manager.list("").into_vec().await {
            let now = Timestamp::now();
            world.journal.note_at(now, "-", &format!("listed {sent}"));
            for lock in &locks {
                for holder in &lock.holders {
                    let token = holder.token.as_deref().unwrap_or_default();
                    let until = now + holder.remaining.unwrap_or_default();
                    world.journal.note_at(
                        now,
                        "-",
                        &holder_line(&lock.key, token, &holder.owner, until),
                    );
                }
            }
        }
        sleep(scaled(LIST_PAUSE)).await;
    }
}

/// Returns the journal line for a lock holder. Whitespace in the owner's name is replaced to keep
/// the line parseable, because an unknown owner may have any name.
fn holder_line(key: &str, token: &str, owner: &str, until: Timestamp) -> String {
    format!(
        "stands {key} {token} {} {until}",
        owner.replace(char::is_whitespace, "_")
    )
}

async fn poll_snapshots(world: &World, url: &str) -> redis::RedisResult<()> {
    let mut connection = redis::Client::open(url)?
        .get_multiplexed_async_connection()
        .await?;
    loop {
        let sent = Timestamp::now();
        let (time, mut entries): (i64, Vec<Entry>) = cmd("EVAL")
            .arg(SNAPSHOT_SCRIPT)
            .arg(0)
            .query_async(&mut connection)
            .await?;
        if world.topology == Topology::Bare {
            for (name, ..) in &mut entries {
                *name = tagged(name);
            }
        }
        note(world, sent, time, &entries);
        sleep(scaled(PAUSE)).await;
    }
}

/// Converts a Redis key name from the `keys=bare` layout to the hash-tagged layout that the checks
/// expect. This works for both locks and their helper keys.
fn tagged(name: &str) -> String {
    let name = name.strip_prefix("lock:").unwrap_or(name);
    let helper = name.strip_prefix("distlock:{");
    match helper.and_then(|name| name.split_once('}')?.1.rsplit_once(':')) {
        Some((key, suffix)) => format!("lock:{{{key}}}:{suffix}"),
        None => format!("lock:{{{name}}}"),
    }
}

/// Logs a snapshot of the store to the journal. `sent` is when the snapshot was requested.
pub(crate) fn note(world: &World, sent: Timestamp, time: i64, entries: &[Entry]) {
    // The snapshot is already slightly old, so adding its ttls to the current time gives an upper
    // bound on each expiry.
    let now = Timestamp::now();
    let lines = entries.iter().flat_map(|entry| lines(entry, time, now));
    for line in std::iter::once(format!("looked {sent}")).chain(lines) {
        world.journal.note_at(now, "-", &line);
    }
}

/// Formats one entry as journal lines. `time` is the server's clock in milliseconds.
fn lines((name, millis, values): &Entry, time: i64, now: Timestamp) -> Vec<String> {
    let mut lines = Vec::new();
    let horizon = if name.contains(MARK) {
        MAX_HORIZON_MILLIS
    } else {
        0
    };
    if !(0..=MAX_TTL_MILLIS + horizon).contains(millis) {
        lines.push(format!("endless {name} ({millis} ms)"));
    }
    let Some(key) = name
        .strip_prefix("lock:{")
        .and_then(|name| name.strip_suffix('}'))
    else {
        return lines;
    };
    let until = |millis: i64| {
        now.saturating_add(Duration::from_millis(
            u64::try_from(millis + 1).unwrap_or(0),
        ))
    };
    let forever = |millis: i64| {
        if millis < 0 {
            Timestamp::MAX
        } else {
            until(millis)
        }
    };
    let mut add = |value: &str, until: Timestamp| {
        // The part after the second slash indicates whether there are waiters.
        let mut parts = value.split('/');
        let (head, owner) = (
            parts.next().unwrap_or_default(),
            parts.next().unwrap_or_default(),
        );
        // On Redis, the token is followed by the time of the request, so strip that suffix.
        let token = head.split_once("--").map_or(head, |(token, _)| token);
        lines.push(holder_line(key, token, owner, until));
    };
    match &values[..] {
        [value] => add(value, forever(*millis)),
        shares => {
            for [member, score] in shares.as_chunks().0 {
                #[allow(clippy::cast_possible_truncation, reason = "milliseconds")]
                let ends = score.parse().map_or(0, |score: f64| score as i64);
                // Each holder of a shared lock is stored as `r:<value>` or `p<permits>:<value>`. A
                // member without a colon isn't a holder.
                if let Some((_, value)) = member.split_once(':') {
                    add(value, until(ends - time));
                }
            }
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn journaled(name: &str, millis: i64, values: &[&str]) -> Vec<String> {
        lines(
            &(
                name.to_owned(),
                millis,
                values.iter().map(|part| (*part).to_owned()).collect(),
            ),
            1_000,
            Timestamp::from_millis(5),
        )
    }

    #[test]
    fn bare_key_names_are_converted_to_hash_tagged_names() {
        assert_eq!(tagged("lock:x:1"), "lock:{x:1}");
        assert_eq!(
            tagged("lock:distlock:{lock:x:1}x:1:fence"),
            "lock:{x:1}:fence"
        );
    }

    #[test]
    fn only_the_markers_of_at_most_once_calls_may_exceed_the_maximum_ttl() {
        let is_endless = |key: &str, millis| {
            !journaled(&format!("lock:{{{key}}}:result"), millis, &[]).is_empty()
        };
        let mark = "charge:1%distlock.mark";
        assert!(!is_endless(mark, MAX_TTL_MILLIS + 60_000) && is_endless(mark, 2 * MAX_TTL_MILLIS));
        assert!(is_endless("charge:1", MAX_TTL_MILLIS + 60_000));
    }

    #[test]
    fn the_token_and_owner_are_parsed_from_every_lock_value_format() {
        for value in [
            "t/client-7",
            "t/client-7/",
            "t/client-7/+",
            "t--17/client-7/",
        ] {
            assert_eq!(
                journaled("lock:{x:1}", 100, &[value]),
                ["stands x:1 t client-7 106000000"]
            );
        }
    }

    #[test]
    fn a_lock_is_recorded_even_if_its_value_has_an_unknown_format() {
        assert_eq!(
            journaled("lock:{x:1}", 100, &["t"]),
            ["stands x:1 t  106000000"]
        );
        assert_eq!(
            journaled("lock:{x:1}", 100, &["t/a b"]),
            ["stands x:1 t a_b 106000000"]
        );
    }

    #[test]
    fn each_holder_of_a_shared_lock_is_recorded_with_its_own_expiry() {
        let values = [
            "r:t/client-7",
            "1099",
            "p3:u/client-8",
            "1049",
            "#3",
            "1000000000000003",
        ];
        let lines = [
            "stands rw:1 t client-7 105000000",
            "stands rw:1 u client-8 55000000",
        ];
        assert_eq!(journaled("lock:{rw:1}", 100, &values), lines);
    }

    #[test]
    fn entries_with_a_missing_or_excessive_ttl_are_logged_to_the_journal() {
        assert_eq!(
            journaled("lock:{x:1}:fence", -1, &["7"]),
            ["endless lock:{x:1}:fence (-1 ms)"]
        );
        assert_eq!(
            journaled("lock:{x:1}:line", 2 * MAX_TTL_MILLIS, &["a", "1"]).len(),
            1
        );
        assert_eq!(
            journaled("lock:{x:1}:fence", MAX_TTL_MILLIS, &["7"]),
            [""; 0]
        );
        let lines = [
            "endless lock:{x:1} (-1 ms)".to_owned(),
            format!("stands x:1 t client-7 {}", u64::MAX),
        ];
        assert_eq!(journaled("lock:{x:1}", -1, &["t/client-7"]), lines);
    }
}
