//! Uses Redis's replication offsets to measure which writes a failover lost.
//!
//! A task samples the replication ID and offset of each server. A promoted replica reports which
//! stream it was following (`master_replid2`), and up to which offset (`second_repl_offset`). The
//! stream is ordered, so if the replica had reached an offset that was sampled on the old primary,
//! it has every write that was confirmed before that sample was requested.
//!
//! The samples also count each server's writes. The window of lost writes ends with the last write
//! that the old primary accepted, because all later writes went to the new primary.

use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::join_all;
use harness::server::Server;
use redis::{AsyncConnectionConfig, RedisResult};
use tokio::time::sleep;

use crate::scale::scaled;
use crate::timestamp::Timestamp;

/// The sampling interval for each server. The measured lag can exceed the real lag by up to this
/// much.
const PAUSE: Duration = Duration::from_millis(50);

/// The samples from all servers. Each server's samples are in chronological order.
#[derive(Default)]
pub(crate) struct Offsets(Mutex<Vec<Sample>>);

struct Sample {
    server: String,
    /// When the `INFO` request was sent, and when the reply arrived.
    sent: Timestamp,
    answered: Timestamp,
    /// The `replication` and `persistence` sections of `INFO`.
    info: String,
}

impl Offsets {
    /// Samples the servers forever. Returns only if there are no servers.
    pub(crate) async fn record(&self, servers: &[Server]) {
        let record = async |server| {
            loop {
                // The connection fails when the server goes down, so reconnect.
                let _ = self.record_one(server).await;
                sleep(scaled(PAUSE)).await;
            }
        };
        join_all(servers.iter().map(record)).await;
    }

    async fn record_one(&self, server: &Server) -> RedisResult<()> {
        let patient = AsyncConnectionConfig::new().set_response_timeout(None);
        let mut connection = redis::Client::open(server.url())?
            .get_multiplexed_async_connection_with_config(&patient)
            .await?;
        let mut request = redis::pipe();
        request.cmd("INFO").arg("replication");
        request.cmd("INFO").arg("persistence");
        loop {
            let (server, sent) = (server.address(), Timestamp::now());
            let sections: Vec<String> = request.query_async(&mut connection).await?;
            let sample = Sample {
                server,
                sent,
                answered: Timestamp::now(),
                info: sections.concat(),
            };
            self.0.lock().expect("no sampler panics").push(sample);
            sleep(scaled(PAUSE)).await;
        }
    }

    /// Returns the time up to which all writes to `old` had reached the replica that replaced it.
    /// `old` must have been a primary at time `before`. Returns `None` if none of `primaries` was
    /// replicating from `old`, for example after two failovers.
    pub(crate) async fn replicated_until(
        &self,
        old: &Server,
        before: Timestamp,
        primaries: &[&Server],
    ) -> Option<Timestamp> {
        for server in primaries {
            let successor = Sample {
                server: server.address(),
                sent: Timestamp::now(),
                answered: Timestamp::now(),
                info: server.info("replication").await.unwrap_or_default(),
            };
            let samples = self.0.lock().expect("no sampler panics");
            if let Some(until) = replicated_until(&samples, &old.address(), before, &successor) {
                return Some(until);
            }
        }
        None
    }

    /// Returns the start of the period in which `old` is known to have accepted no writes before
    /// `until`. Returns `until` if there is no such period.
    pub(crate) fn idle_since(&self, old: &Server, until: Timestamp) -> Timestamp {
        idle_since(
            &self.0.lock().expect("no sampler panics"),
            &old.address(),
            until,
        )
    }
}

fn idle_since(samples: &[Sample], old: &str, until: Timestamp) -> Timestamp {
    let mut samples = samples.iter().rev().filter(|sample| sample.server == old);
    // A primary may have accepted writes since its last sample.
    let is_conclusive = |sample: &&Sample| sample.sent >= until || sample.is_replica();
    let Some(mut later) = samples.next().filter(is_conclusive) else {
        return until;
    };
    for earlier in samples {
        let is_same = |name| earlier.field(name) == later.field(name);
        let is_idle =
            is_same("role") && (earlier.is_replica() || is_same("rdb_changes_since_last_save"));
        if earlier.sent < until && !is_idle {
            break;
        }
        later = earlier;
    }
    later.answered.min(until)
}

fn replicated_until(
    samples: &[Sample],
    old: &str,
    before: Timestamp,
    successor: &Sample,
) -> Option<Timestamp> {
    let stream = successor.field("master_replid2")?;
    let first_missing = successor.number("second_repl_offset")?;
    let latest = |server: &str, role: &str, until: Timestamp| {
        let (server, role) = (server.to_owned(), role.to_owned());
        samples.iter().rev().filter(move |sample| {
            sample.server == server && sample.sent <= until && sample.field("role") == Some(&role)
        })
    };
    let is_of_stream = |sample: &&Sample| sample.field("master_replid") == Some(stream);
    latest(old, "master", before).next().filter(is_of_stream)?;
    // Ignore the samples from after the promotion. The old primary never sees what clients write to
    // the new one, so its unchanged offset doesn't prove that replication was up to date.
    let followed = latest(&successor.server, "slave", Timestamp::MAX).find(is_of_stream)?;
    let is_replicated = |sample: &&Sample| {
        let offset = sample.number("master_repl_offset");
        offset.is_some_and(|offset| offset < first_missing)
    };
    let mut of_old = latest(old, "master", followed.sent).filter(is_of_stream);
    of_old.find(is_replicated).map(|sample| sample.sent)
}

impl Sample {
    fn is_replica(&self) -> bool {
        self.field("role") == Some("slave")
    }

    fn field(&self, name: &str) -> Option<&str> {
        let mut lines = self.info.lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.field(name)?.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(server: &str, sent: u64, info: &str) -> Sample {
        Sample {
            server: server.to_owned(),
            sent: Timestamp::from_nanos(sent),
            answered: Timestamp::from_nanos(sent + 1),
            info: info.replace(' ', "\r\n"),
        }
    }

    /// Runs `replicated_until` on a fixed scenario. The old primary is sampled at times 10, 20, 30,
    /// 40 and 50, with offsets 100 to 500. The new primary was last seen as a replica at time 45,
    /// and had replicated `stream` up to `offset` when it was promoted.
    fn until(stream: &str, offset: u64) -> Option<u64> {
        let of_old = |sent| {
            let info = format!("role:master master_replid:a master_repl_offset:{sent}0");
            sample("old", sent, &info)
        };
        let mut samples = Vec::from([10, 20, 30, 40, 50].map(of_old));
        samples.push(sample("new", 45, "role:slave master_replid:a"));
        let info = format!("master_replid2:{stream} second_repl_offset:{}", offset + 1);
        replicated_until(
            &samples,
            "old",
            Timestamp::from_nanos(25),
            &sample("new", 60, &info),
        )
        .map(Timestamp::as_nanos)
    }

    #[test]
    fn replication_lag_is_measured_from_the_last_replicated_offset() {
        let offsets = [99, 100, 299, 300];
        assert_eq!(
            offsets.map(|offset| until("a", offset)),
            [None, Some(10), Some(20), Some(30)]
        );
    }

    #[test]
    fn offsets_sampled_after_the_promotion_are_ignored() {
        assert_eq!(until("a", 500), Some(40));
    }

    #[test]
    fn the_window_of_lost_writes_ends_with_the_last_write_to_the_old_primary() {
        // The samples are requested at times 10, 20 and so on. A count of `None` means that the
        // server is a replica.
        let since = |counts: &[Option<u64>]| {
            let of_old = |(sent, count): (u64, &Option<u64>)| {
                let role = count.map_or("slave", |_| "master");
                let count = count.unwrap_or(sent);
                let info = format!("role:{role} rdb_changes_since_last_save:{count}");
                sample("old", 10 * sent, &info)
            };
            let samples: Vec<_> = (1..).zip(counts).map(of_old).collect();
            idle_since(&samples, "old", Timestamp::from_nanos(35)).as_nanos()
        };
        assert_eq!(since(&[Some(1), Some(2), Some(2), Some(2), None]), 21);
        assert_eq!(since(&[Some(1), None, None]), 21);
        assert_eq!(since(&[Some(1), Some(1), Some(1), Some(2)]), 35);
        assert_eq!(since(&[Some(1), Some(1), Some(1)]), 35);
    }

    #[test]
    fn the_lag_is_unknown_if_the_new_primary_replicated_from_another_server() {
        assert_eq!(until("b", 500), None);
    }
}
