//! The `doctor` checks of the sentinels themselves.

use std::time::Duration;

use redis::ConnectionInfo;

use super::election::Vote;
use super::{Service, query};
use crate::base::erased::{boxed, join_all};
use crate::builtin::net::dial::handshake;
use crate::builtin::redis::protocol::command::Command;
use crate::builtin::redis::protocol::error_reply::code_of;
use crate::store::Finding;

/// The number of sentinels and the state of their quorum, as reported by one sentinel.
struct Peers {
    /// The number of sentinels, including this one and any that are down.
    count: u64,
    has_quorum: bool,
}

impl Service {
    /// Checks that the sentinels are up, and that the URL lists enough of them.
    pub(crate) async fn diagnose(&self, time: Duration) -> Vec<Finding> {
        let ask = |sentinel| boxed(handshake(time, boxed(self.peers_of(sentinel, time))));
        let replies = join_all(self.sentinels.iter().map(ask).collect::<Vec<_>>()).await;

        let mut findings = Vec::new();
        let mut views = Vec::new();
        for (name, reply) in self.names.iter().zip(replies) {
            match reply.flatten() {
                Some(peers) => views.push(peers),
                None => findings.push(Finding::warning(
                    "sentinels",
                    format!("the sentinel {name} doesn't report a primary"),
                    "start that sentinel; if it is running, run `doctor` with only that host in \
                     the URL to see why it fails",
                )),
            }
        }

        if views.iter().any(|peers| !peers.has_quorum) {
            findings.push(Finding::warning(
                "sentinels",
                "too few sentinels can reach each other to perform a failover",
                "start the sentinels that are down, and check the network between them",
            ));
        }

        // `isolation.rs` trusts a majority of the URL's sentinels, so the remaining sentinels must
        // be too few to promote a replica.
        let listed = self.sentinels.len() as u64;
        let all = views.iter().map(|peers| peers.count).max().unwrap_or(0);
        if all.saturating_sub(listed / 2 + 1) > all / 2 {
            findings.push(Finding::warning(
                "sentinels",
                format!(
                    "the URL lists only {listed} of {all} sentinels, so a lock can have two \
                     holders during a network partition, even with `replica_acks`"
                ),
                "list each sentinel's own address in the URL, instead of one name for all of \
                 them; if the count includes sentinels that no longer exist, run `SENTINEL RESET` \
                 with the service's name on each sentinel, at least 30 seconds apart",
            ));
        }
        findings
    }

    /// Returns `None` if the sentinel is unusable, or doesn't monitor this service.
    async fn peers_of(&self, sentinel: &ConnectionInfo, time: Duration) -> Option<Peers> {
        let (report, link) = query::sentinel(self, sentinel).await.ok()?;
        let Vote::For(..) = report.vote else {
            return None;
        };

        let command = |name| Command::new("SENTINEL").arg(name).arg(self.name.as_str());
        let primary = link.send(&command("MASTER"), time).await.ok()?;
        let quorum = link.send(&command("CKQUORUM"), time).await;
        Some(Peers {
            count: query::number_in(&primary, "num-other-sentinels").saturating_add(1),
            // Other errors prove nothing, because our user doesn't need permission for `CKQUORUM`.
            has_quorum: !quorum.is_err_and(|error| code_of(&error) == Some("NOQUORUM")),
        })
    }
}
