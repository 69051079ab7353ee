//! Looks out for failovers that break no connection.
//!
//! After a failover, the old primary accepts writes for some more seconds over its connections.
//! That lasts until `SENTINEL FAILOVER` makes it a replica or, after a freeze, until sentinels
//! notice that it is back. All these writes are lost, also locks. So while there are connections,
//! we keep asking sentinels whether the primary has moved.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until, timeout};

use super::election::Vote;
use super::query;
use super::{KnownPrimary, Link, Primary, Service};
use crate::clock::Time;
use crate::stores::net::url::Host;

/// How often sentinels are asked. They notice a promotion within a second.
const PERIOD: Duration = Duration::from_millis(500);

/// If sentinels haven't been asked for this long, the process was paused, and another server may be
/// the primary by now.
const MAX_AGE: Duration = Duration::from_secs(2);

/// How long each answer may take in a search that begins because sentinels name another server.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// If a search finds the same primary as before, the same contradiction starts no new search for
/// this long.
const COOLDOWN: Duration = Duration::from_secs(5);

/// A sentinel's place in the list, and the server and epoch that it names.
type Nomination = (usize, Host, u64);

impl Primary {
    /// Whether new commands may go there.
    pub(crate) fn is_trusted(&self) -> bool {
        self.service.age() < MAX_AGE && !self.has_moved()
    }

    /// Whether another server was found to be the primary.
    pub(crate) fn has_moved(&self) -> bool {
        self.is_other_than(self.service.known.borrow().as_ref())
    }

    /// Returns when another server was found to be the primary.
    pub(crate) async fn moved(&self) {
        // The sender is ours, so there is no error.
        let _ = self
            .service
            .known
            .subscribe()
            .wait_for(|known| self.is_other_than(known.as_ref()))
            .await;
    }

    fn is_other_than(&self, known: Option<&KnownPrimary>) -> bool {
        known.is_some_and(|known| known.address != self.address)
    }
}

impl Service {
    /// Asks the sentinels again and again, for as long as it is polled. If there are several
    /// watchers, one of them asks.
    pub(crate) async fn watch(self: Arc<Self>) {
        let mut connections = vec![None; self.sentinels.len()];
        let mut settled: Option<(Vec<Nomination>, Instant)> = None;
        let mut next = Instant::now() + PERIOD;
        loop {
            sleep_until(next).await;
            // The period counts from the beginning, so that a slow sentinel doesn't delay the next
            // question.
            next = Instant::now() + PERIOD;
            let known = self.known.borrow().clone();
            let Some(known) = known.filter(|_| self.age() >= PERIOD * 3 / 4) else {
                continue;
            };
            let begin = Time::now();
            let mut others = self.poll(&mut connections).await;
            others.retain(|(_, address, _)| *address != known.address);
            let is_settled = |(before, at): &(Vec<Nomination>, Instant)| {
                *before == others && at.elapsed() < COOLDOWN
            };
            if others.is_empty() || settled.as_ref().is_some_and(is_settled) {
                self.mark_fresh(begin);
                continue;
            }
            // Sentinels contradict what we know. Until a search has found the same primary again,
            // it isn't confirmed. The search also remembers a new one.
            let Ok(login) = self.setup.config.credentials().await else {
                continue;
            };
            settled = match self.find(SEARCH_TIMEOUT, login.as_ref()).await {
                Ok((primary, _)) if primary.address == known.address => {
                    Some((others, Instant::now()))
                }
                _ => None,
            };
        }
    }

    /// Asks all sentinels at once, over connections that are kept. Returns what they name, in the
    /// order of the list.
    async fn poll(&self, connections: &mut [Option<Link>]) -> Vec<Nomination> {
        let mut queries = Vec::new();
        for (index, (sentinel, connection)) in self.sentinels.iter().zip(connections).enumerate() {
            queries.push(async move {
                let (vote, link) = match connection.take() {
                    Some(link) => (
                        timeout(PERIOD, query::vote(&link, &self.name))
                            .await
                            .ok()?
                            .ok()?,
                        link,
                    ),
                    None => timeout(PERIOD, query::sentinel(self, sentinel))
                        .await
                        .ok()?
                        .ok()?,
                };
                *connection = Some(link);
                let Vote::For(address, epoch) = vote else {
                    return None;
                };
                Some((index, address, epoch))
            });
        }
        join_all(queries).await.into_iter().flatten().collect()
    }
}
