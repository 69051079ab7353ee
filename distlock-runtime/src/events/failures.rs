//! Rate limiting for warnings about store failures.
//!
//! The calls of one lock manager share a budget of `MAX_WARNINGS` for each fixed window of
//! `PERIOD`. During an outage, transient failures get no warnings at all: `OutageLog` reports the
//! outage instead. Suppressed warnings are logged at debug level, and a later message has their
//! count. Metrics and listeners still get every event.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tracing::{info, warn};

use crate::clock::Time;
use crate::gauge::{Counted, Gauge};
use crate::store::StoreError;
use crate::sync::Mutex;

/// The number of warnings allowed in each `PERIOD`.
const MAX_WARNINGS: u32 = 10;
const PERIOD: Duration = Duration::from_secs(10);

/// The delay before an outage is reported again. The interval then doubles, up to `MAX_SILENCE`.
const FIRST_REPORT: Duration = Duration::from_secs(5);
const MAX_SILENCE: Duration = Duration::from_secs(60);

/// The rate limiter of one lock manager.
#[derive(Default)]
pub(crate) struct FailureLog {
    /// The end of the current window, and the number of warnings requested in it.
    period: Mutex<(Time, u32)>,
    /// The number of warnings suppressed since that number was last logged.
    suppressed: AtomicU64,
    /// The number of shards that are down.
    outages: Gauge,
}

impl FailureLog {
    /// Returns whether a call may log a warning. If not, counts the warning as suppressed.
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

    /// Logs the start of an outage, which lasts until the returned value is dropped.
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

    /// Returns the number of suppressed warnings, and resets it.
    fn take_count(&self) -> u64 {
        self.suppressed.swap(0, Ordering::Relaxed)
    }
}

/// Logs one outage, in place of a warning from each failed call.
pub(crate) struct OutageLog<'a> {
    log: &'a FailureLog,
    /// The first error, which names the server.
    cause: String,
    since: Time,
    /// The earliest time for the next report.
    next: Time,
    _counted: Counted,
}

impl OutageLog<'_> {
    /// Logs that the outage goes on, if the next report is due.
    pub(crate) fn still_down(&mut self, error: &StoreError) {
        if Time::now() >= self.next {
            let down_for = self.since.age();
            let failures = self.log.take_count();
            self.next = Time::after(down_for.min(MAX_SILENCE));
            warn!(target: "distlock", %error, ?down_for, failures, "the store is still down");
        }
    }

    /// Logs that the outage has ended with a permanent error.
    pub(crate) fn back_but_refusing(self) {
        let failures = self.log.take_count();
        warn!(
            target: "distlock",
            outage = self.cause,
            failures,
            "the store answers again, but with a permanent error; see the next failed call"
        );
    }

    /// Logs that the store has recovered.
    pub(crate) fn back(self) {
        let down_for = self.since.age();
        let failures = self.log.take_count();
        info!(target: "distlock", outage = self.cause, ?down_for, failures, "the store is back");
    }
}

/// Logs that the background connection of `build_lazy` has failed.
pub(crate) fn not_connected(error: &StoreError) {
    warn!(target: "distlock", %error, "the lock manager has started without its store");
}
