//! Reads the status of locks, revokes them, and scans for their keys.

use std::time::Duration;

use redis::{Value, from_redis_value_ref};

use crate::builtin::Result;
use crate::builtin::redis::protocol::command::Command;
use crate::builtin::redis::protocol::identity::Identity;
use crate::builtin::redis::protocol::name::Pattern;
use crate::builtin::redis::protocol::scripts::Script;
use crate::builtin::redis::protocol::value::{OTHER_PROGRAM, holder, is_bare_lock, owner};
use crate::builtin::redis::transport::connection::Connection;
use crate::store::{Holder, Lock, LockMode, LockStatus, SavedResult, StoreError, Waiter};

/// The `COUNT` of `SCAN`: about how many keys one call examines.
const COUNT: u64 = 1_000;

const FILTERED_SCAN: &str = include_str!("../protocol/scripts/scan.lua");

/// Holders or waiters, each with its mode, its value and its remaining milliseconds.
type Callers = Vec<(String, Vec<u8>, i64)>;

impl Connection {
    /// Runs `STATUS` or `REVOKE`.
    pub(crate) async fn inspect(
        &self,
        script: &'static Script,
        lock: &Lock<'_>,
    ) -> Result<LockStatus> {
        let reply = self.eval(script, lock).await?;
        let (holders, waiters, result): (Callers, Callers, i64) =
            from_redis_value_ref(&reply).map_err(|_| self.unexpected(&reply))?;

        let mut status = LockStatus::new(lock.key);
        for (kind, value, remaining) in &holders {
            let value = String::from_utf8_lossy(value);
            // The script returns no value for a key that isn't a string. If such a key has no
            // expiry either, it is application data.
            let may_be_lock = *remaining >= 0 || !value.is_empty();
            if self.identity().is_bare() && may_be_lock && !is_bare_lock(&value) {
                status.holders.push(Holder {
                    remaining: duration(*remaining),
                    ..Holder::new(OTHER_PROGRAM, LockMode::Exclusive)
                });
                continue;
            }

            let remaining = duration(*remaining).ok_or_else(|| {
                StoreError::foreign("a value with no expiry or an unexpected type")
            })?;
            let holder = holder(&value, mode(kind));
            status.holders.push(Holder {
                remaining: Some(remaining),
                ..holder
            });
        }

        for (kind, value, _) in &waiters {
            status.waiters.push(Waiter::new(
                owner(&String::from_utf8_lossy(value)),
                mode(kind),
            ));
        }

        // `result` is a `PTTL`, so -2 means that no result is saved.
        status.result = (result != -2).then(|| SavedResult::lasting(duration(result)));
        Ok(status)
    }

    /// Runs one `SCAN`. Returns the next cursor, which is 0 at the end, and the keys for each
    /// pattern. If there are several patterns, [`Pattern::shared_glob`] must cover all of them.
    pub(crate) async fn scan(
        &self,
        patterns: &[Pattern<'_>],
        cursor: u64,
        timeout: Duration,
    ) -> Result<(u64, Vec<Vec<String>>)> {
        let reply = self.send_scan(patterns, cursor, timeout).await?;
        let (next, found): (u64, Vec<Vec<u8>>) =
            from_redis_value_ref(&reply).map_err(|_| self.not_a_page())?;

        let Identity { prefix, layout, .. } = self.identity();
        let keys = |pattern: &Pattern<'_>| {
            let key = |name: &Vec<u8>| {
                pattern.key_in(*layout, str::from_utf8(name).ok()?.strip_prefix(prefix)?)
            };
            found.iter().filter_map(key).collect()
        };
        Ok((next, patterns.iter().map(keys).collect()))
    }

    /// Returns the error for a reply to `SCAN` that isn't one cursor and one page. Envoy, for
    /// example, joins the replies of its shards. The error omits the reply, which is full of keys.
    fn not_a_page(&self) -> StoreError {
        StoreError::permanent(format!(
            "{} didn't reply to SCAN as a single server does; listings don't work behind a \
             sharding proxy",
            self.address()
        ))
    }

    async fn send_scan(
        &self,
        patterns: &[Pattern<'_>],
        cursor: u64,
        timeout: Duration,
    ) -> Result<Value> {
        let Identity { prefix, layout, .. } = self.identity();
        let has_locks = patterns.iter().any(|pattern| pattern.suffix.is_none());
        let glob = match patterns {
            [pattern] => pattern.glob(*layout, prefix),
            _ => Pattern::shared_glob(*layout, prefix, has_locks),
        };

        // Use a script to filter out saved results on the server if possible. This doesn't work for
        // bare locks, which can have any name, or behind a proxy, which would run the script on
        // only one shard.
        let setup = &self.endpoint.setup;
        let can_filter = self.link.capabilities.has_scripts
            && !self.identity().is_bare()
            && (setup.in_cluster || setup.has_one_shard());
        if can_filter && has_locks && patterns.len() > 1 {
            let script = Command::new("EVAL")
                .arg(FILTERED_SCAN)
                .number(0)
                .number(cursor)
                .arg(&glob)
                .number(COUNT);
            match self.request(&script, timeout).await {
                // Some servers don't allow `SCAN` in scripts, so fall back to a plain `SCAN`.
                Err(error) if !error.is_unanswered() => {}
                reply => return reply,
            }
        }

        let scan = Command::new("SCAN")
            .number(cursor)
            .arg("MATCH")
            .arg(&glob)
            .arg("COUNT")
            .number(COUNT);
        self.request(&scan, timeout).await
    }
}

fn duration(millis: i64) -> Option<Duration> {
    millis.try_into().ok().map(Duration::from_millis)
}

/// Parses a mode as the scripts write it: empty, `r`, or `p<permits>`.
fn mode(kind: &str) -> LockMode {
    match kind.strip_prefix('p') {
        Some(permits) => LockMode::Permits(permits.parse().unwrap_or(u32::MAX)),
        None if kind.is_empty() => LockMode::Exclusive,
        None => LockMode::Read,
    }
}
