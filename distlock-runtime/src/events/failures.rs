//! Keeps the log short while the store fails. Metrics and listeners still get every event.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tracing::{info, warn};

use crate::clock::Time;
use crate::gauge::{Counted, Gauge};
use crate::store::StoreError;
use crate::sync::Mutex;

/// How many calls may warn of a failure in each period.
const MAX_WARNINGS: u32 = 10;
const PERIOD: Duration = Duration::from_secs(10);

/// The time between two reports of one outage doubles within these bounds.
const FIRST_REPORT: Duration = Duration::from_secs(5);
const MAX_SILENCE: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct FailureLog {
    /// When the period ends, and how many warnings it has had.
    period: Mutex<(Time, u32)>,
    /// How many warnings were left out since the last count in the log.
    suppressed: AtomicU64,
    outages: Gauge,
}

impl FailureLog {
    /// Whether a call may warn. Otherwise, its failure is counted.
    pub(super) fn allows_warning(&self, is_transient: bool) -> bool {
        if is_transient && self.outages.get() > 0 || !self.take_from_budget() {
            self.suppressed.fetch_add(1, Ordering::Relaxed);
            return false;
        }
        let failures = self.take_count();
        if failures > 0 {
            warn!(
                target: "distlock",
                failures,
                "further requests have failed, and were logged at debug level"
            );
        }
        true
    }

    pub(crate) fn down(&self, since: Time, error: &StoreError) -> OutageLog<'_> {
        warn!(
            target: "distlock",
            %error,
            "the store is down: calls wait for it, or fail at once without `wait` or `retry`"
        );
        OutageLog {
            log: self,
            cause: error.to_string(),
            since,
            next: Time::after(FIRST_REPORT),
            _counted: self.outages.count(),
        }
    }

    fn take_from_budget(&self) -> bool {
        let now = Time::now();
        let (end, warnings) = &mut *self.period.lock();
        if now >= *end {
            *end = now.saturating_add(PERIOD);
            *warnings = 0;
        }
        *warnings = warnings.saturating_add(1);
        *warnings <= MAX_WARNINGS
    }

    fn take_count(&self) -> u64 {
        self.suppressed.swap(0, Ordering::Relaxed)
    }
}

/// Reports one outage, in place of its calls.
pub(crate) struct OutageLog<'a> {
    log: &'a FailureLog,
    /// The first error, which names the server.
    cause: String,
    since: Time,
    next: Time,
    _counted: Counted,
}

impl OutageLog<'_> {
    pub(crate) fn still_down(&mut self, error: &StoreError) {
        if Time::now() >= self.next {
            let down_for = self.since.age();
            let failures = self.log.take_count();
            self.next = Time::after(down_for.min(MAX_SILENCE));
            warn!(target: "distlock", %error, ?down_for, failures, "the store is still down");
        }
    }

    pub(crate) fn back_but_refusing(self) {
        let failures = self.log.take_count();
        warn!(
            target: "distlock",
            outage = self.cause,
            failures,
            "the store answers again, but with a permanent error; see the next failed call"
        );
    }

    pub(crate) fn back(self) {
        let down_for = self.since.age();
        let failures = self.log.take_count();
        info!(target: "distlock", outage = self.cause, ?down_for, failures, "the store is back");
    }
}

pub(crate) fn not_connected(error: &StoreError) {
    warn!(target: "distlock", %error, "the lock manager has started without its store");
}
