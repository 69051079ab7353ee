//! Detects failovers that don't break any connection.
//!
//! After a failover, the old primary keeps accepting writes on its open connections for a few more
//! seconds. This lasts until `SENTINEL FAILOVER` turns it into a replica or, if it was frozen,
//! until the sentinels notice that it is back. All of these writes are lost, including locks.
//!
//! To detect this, a watcher polls the sentinels every [`PERIOD`], and searches for the primary
//! again if any of them names another server. A connection is usable only while its server is the
//! known primary, and a poll or search has confirmed that primary within the last [`MAX_AGE`].

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join;
use tokio::time::{Instant, sleep_until, timeout};

use super::election::Vote;
use super::query::{self, Report};
use super::{KnownPrimary, Link, Primary, Service};
use crate::base::clock::Time;
use crate::base::erased::{boxed, join_all};
use crate::builtin::net::url::Host;

/// The interval between polls. Sentinels notice a promotion within a second.
pub(super) const PERIOD: Duration = Duration::from_millis(500);

/// How long a primary is trusted after it was last confirmed. After that, we may have missed a
/// failover, for example while this process was paused.
const MAX_AGE: Duration = Duration::from_secs(2);

/// The timeout for each reply in a search that the watcher starts.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to ignore sentinels that keep reporting a different primary after a search has
/// confirmed ours. If their reports change, a new search starts without this delay.
const COOLDOWN: Duration = Duration::from_secs(5);

/// A sentinel's index, with the address and epoch of the primary that it reports.
type Nomination = (usize, Host, u64);

impl Primary {
    /// Returns `true` if new commands may go to this server.
    pub(crate) fn is_trusted(&self) -> bool {
        self.service.age() < MAX_AGE && !self.has_moved()
    }

    /// Returns `true` if a search has found another primary.
    pub(crate) fn has_moved(&self) -> bool {
        self.is_other_than(self.service.known.borrow().as_ref())
    }

    /// Waits until a search has found another primary.
    pub(crate) async fn moved(&self) {
        // This can't fail, because `self` keeps the sender alive.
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
    /// Watches for failovers and partitions, and never returns.
    pub(crate) async fn watch(self: Arc<Self>) {
        join(boxed(self.keep_polling()), boxed(self.report_isolation())).await;
    }

    /// Polls the sentinels, and never returns. Each runtime has a watcher, which skips its poll if
    /// another runtime's watcher has just polled.
    async fn keep_polling(self: &Arc<Self>) {
        let mut connections = vec![None; self.sentinels.len()];
        // Reports of a different primary that the last search overruled, and the time of that
        // search. The same reports don't trigger another search until `COOLDOWN` has passed.
        let mut settled: Option<(Vec<Nomination>, Instant)> = None;
        let mut next = Instant::now() + PERIOD;

        loop {
            sleep_until(next).await;
            // Count the period from the start of the poll, so that a slow sentinel doesn't delay
            // the next one.
            next = Instant::now() + PERIOD;

            let known = self.known.borrow().clone();
            let Some(known) = known else {
                continue;
            };
            if self.age() < PERIOD * 3 / 4 {
                continue;
            }

            let begin = Time::now();
            let mut others = self.poll(&mut connections, &known.address).await;
            others.retain(|(_, address, _)| *address != known.address);

            let is_settled = |(before, at): &(Vec<Nomination>, Instant)| {
                *before == others && at.elapsed() < COOLDOWN
            };
            if others.is_empty() || settled.as_ref().is_some_and(is_settled) {
                self.mark_fresh(begin);
                continue;
            }

            // A sentinel reports a different primary. Don't mark ours as confirmed, and run a
            // search to find out which one is right.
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

    /// Queries all sentinels concurrently, and returns their nominations in the order of the
    /// sentinels. Working connections are left in `connections` for the next poll to reuse.
    async fn poll(&self, connections: &mut [Option<Link>], known: &Host) -> Vec<Nomination> {
        let begin = Time::now();
        let backers = &AtomicUsize::new(0);

        let mut queries = Vec::new();
        for (index, connection) in connections.iter_mut().enumerate() {
            queries.push(boxed(async move {
                let Vote::For(address, epoch) = self.ask(index, connection).await?.vote else {
                    return None;
                };

                // Count each vote as it arrives, because a silent sentinel delays the end of the poll.
                if address == *known {
                    self.count_backers(backers.fetch_add(1, Ordering::Relaxed) + 1, begin);
                }
                Some((index, address, epoch))
            }));
        }

        join_all(queries).await.into_iter().flatten().collect()
    }

    /// Queries the sentinel at `index`, over `connection` if that is usable. Returns `None` if the
    /// sentinel fails, or is silent for one [`PERIOD`].
    pub(super) async fn ask(&self, index: usize, connection: &mut Option<Link>) -> Option<Report> {
        let sentinel = self.sentinels.get(index)?;
        let is_usable = |link: &Link| !link.broken.load(Ordering::Acquire);
        let asking = async {
            match connection.take().filter(is_usable) {
                Some(link) => Ok((query::report(&link, &self.name).await?, link)),
                None => query::sentinel(self, sentinel).await,
            }
        };
        let (report, link) = timeout(PERIOD, boxed(asking)).await.ok()?.ok()?;

        // Put the connection back only after a success. A failure above drops it, so that the next
        // query reconnects.
        *connection = Some(link);
        self.note_report(index, &report);
        Some(report)
    }
}
