//! Asks the sentinels whether a write is safe although some replicas haven't confirmed it.
//!
//! A replica that is missing has either failed, or is being promoted. Only the sentinel that leads
//! a failover knows of it at first, and `SENTINEL FAILOVER` doesn't even need the others' votes. A
//! majority therefore proves nothing. Every sentinel that is running has to consent, and has to be
//! asked after the write.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::election::Vote;
use super::query::Report;
use super::{Link, Primary, Service};
use crate::base::clock::Time;
use crate::base::erased::{boxed, join_all};
use crate::builtin::Result;
use crate::store::StoreError;

/// How long a sentinel has to be silent before it is taken to be down. The watcher polls it several
/// times during this period.
const MAX_SILENCE: Duration = Duration::from_secs(2);

/// What one sentinel said when it last answered.
#[derive(Default)]
pub(super) struct LastReport {
    /// The time of the answer in nanoseconds, or 0 if there hasn't been one.
    at: AtomicU64,
    replicas: AtomicU64,
}

impl LastReport {
    pub(super) fn update(&self, report: &Report) {
        if let Vote::For(..) = report.vote {
            self.at.store(Time::now().as_nanos(), Ordering::Relaxed);
            self.replicas.store(report.replicas, Ordering::Relaxed);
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

    /// Fails unless a majority of the sentinels answers, and each answer names this primary and
    /// shows no sign of a failover. `links` holds the connections for the next call to reuse.
    pub(crate) async fn ensure_undisputed(&self, links: &mut Vec<Option<Link>>) -> Result<()> {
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
