//! Asks the sentinels whether a write is safe although some replicas haven't confirmed it.
//!
//! A replica that is missing has either failed, or is being promoted. Only the sentinel that leads
//! a failover knows of it at first, and `SENTINEL FAILOVER` doesn't even need the others' votes. A
//! majority therefore proves nothing. Every sentinel that is running has to consent, and has to be
//! asked after the write.
//!
//! The leader may be a sentinel that the URL doesn't list. In that case, the listed ones have to
//! keep consenting until they would have heard of a failover that explains the missing replica.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::election::Vote;
use super::query::Report;
use super::watch::PERIOD;
use super::{Link, Primary, Service};
use crate::base::clock::Time;
use crate::base::erased::{boxed, join_all};
use crate::builtin::Result;
use crate::store::StoreError;

/// How long a sentinel has to be silent before it is taken to be down. The watcher polls it several
/// times during this period.
const MAX_SILENCE: Duration = Duration::from_secs(2);

/// How long it can take for the news of a promotion to reach every sentinel. The leader notices the
/// promotion within a second and announces it immediately, and again every two seconds.
const NEWS_DELAY: Duration = Duration::from_secs(5);

/// The state that one connection's requests for consent share.
#[derive(Default)]
pub(crate) struct Panel {
    /// The connection to each sentinel, if there is one.
    links: Vec<Option<Link>>,
    shortfall: Option<Shortfall>,
}

/// A period in which no further replica went missing.
#[derive(Clone, Copy)]
struct Shortfall {
    /// The number of replicas that confirmed the latest write.
    confirmed: u64,
    since: Time,
    last_seen: Time,
}

impl Panel {
    /// Records that all replicas have confirmed a write.
    pub(crate) fn end_shortfall(&mut self) {
        self.shortfall = None;
    }

    /// Records that only `confirmed` replicas have confirmed a write, and returns how long ago the
    /// last of the others went missing, at the least.
    fn note_shortfall(&mut self, confirmed: u64) -> Duration {
        // After a gap, a replica may have come back and left again.
        let is_same = |it: &Shortfall| it.confirmed <= confirmed && it.last_seen.age() < NEWS_DELAY;
        let now = Time::now();
        let since = self.shortfall.filter(is_same).map_or(now, |it| it.since);

        self.shortfall = Some(Shortfall {
            confirmed,
            since,
            last_seen: now,
        });
        since.age()
    }
}

/// What one sentinel said when it last answered.
#[derive(Default)]
pub(super) struct LastReport {
    /// The time of the answer in nanoseconds, or 0 if there hasn't been one.
    at: AtomicU64,
    replicas: AtomicU64,
    peers: AtomicU64,
}

impl LastReport {
    pub(super) fn update(&self, report: &Report) {
        if let Vote::For(..) = report.vote {
            self.at.store(Time::now().as_nanos(), Ordering::Relaxed);
            self.replicas.store(report.replicas, Ordering::Relaxed);
            self.peers.store(report.peers, Ordering::Relaxed);
        }
    }

    fn is_recent(&self) -> bool {
        let at = self.at.load(Ordering::Relaxed);
        at != 0 && Time::from_nanos(at).age() < MAX_SILENCE
    }
}

impl Primary {
    /// Returns the number of replicas that the sentinels could promote, including any that are down.
    pub(crate) fn candidates(&self) -> u64 {
        let reports = self.service.reports.iter();
        let counts = reports.map(|report| report.replicas.load(Ordering::Relaxed));
        counts.max().unwrap_or(0)
    }

    /// Returns for how long the sentinels have to consent after a replica has gone missing.
    pub(crate) fn consent_delay(&self) -> Duration {
        let listed = self.service.sentinels.len() as u64;
        let knows_more = |report: &LastReport| report.peers.load(Ordering::Relaxed) >= listed;
        if self.service.reports.iter().any(knows_more) {
            NEWS_DELAY
        } else {
            Duration::ZERO
        }
    }

    /// Fails if a failover may explain why only `confirmed` replicas have confirmed a write.
    pub(crate) async fn ensure_undisputed(&self, panel: &mut Panel, confirmed: u64) -> Result<()> {
        loop {
            let waited = panel.note_shortfall(confirmed);
            self.ask_for_consent(&mut panel.links).await?;

            let left = self.consent_delay().saturating_sub(waited);
            if left.is_zero() {
                return Ok(());
            }
            tokio::time::sleep(left.min(PERIOD)).await;
        }
    }

    /// Fails unless a majority of the sentinels answers, and each answer names this primary and
    /// shows no sign of a failover.
    async fn ask_for_consent(&self, links: &mut Vec<Option<Link>>) -> Result<()> {
        let service = &self.service;
        links.resize(service.sentinels.len(), None);

        // Leave out the sentinels that are down, because every call would wait for their timeout.
        let is_up: Vec<_> = service.reports.iter().map(LastReport::is_recent).collect();
        let asks_all = !service.is_majority(is_up.iter().filter(|is_up| **is_up).count());

        let mut queries = Vec::new();
        for ((index, link), is_up) in links.iter_mut().enumerate().zip(is_up) {
            if is_up || asks_all {
                let asking = async move { (index, is_up, service.ask(index, link).await) };
                queries.push(boxed(asking));
            }
        }

        let mut consents = 0;
        for (index, is_up, report) in join_all(queries).await {
            match report.map(|report| (report.vote, report.is_in_question)) {
                Some((Vote::For(address, _), false)) if address == self.address => consents += 1,
                Some((Vote::For(..), _)) => return Err(self.disputed(index, "reports a failover")),
                _ if is_up => return Err(self.disputed(index, "has stopped answering")),
                _ => {}
            }
        }

        if service.is_majority(consents) {
            return Ok(());
        }
        Err(self.unsafe_to_start("most of the sentinels can't be reached"))
    }

    fn disputed(&self, sentinel: usize, objection: &str) -> StoreError {
        let name = self.service.names.get(sentinel).map_or("", String::as_str);
        self.unsafe_to_start(&format!("the sentinel {name} {objection}"))
    }

    fn unsafe_to_start(&self, reason: &str) -> StoreError {
        StoreError::transient(format!(
            "the work wasn't started, because {} may be losing its role as the primary: not every \
             replica has confirmed the attempt, and {reason}",
            self.address
        ))
    }
}

impl Service {
    pub(super) fn is_majority(&self, sentinels: usize) -> bool {
        sentinels * 2 > self.sentinels.len()
    }
}
