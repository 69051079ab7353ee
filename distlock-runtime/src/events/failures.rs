//! Rate limiting for warnings about store failures.
//!
//! The calls of one lock manager share a budget of `MAX_WARNINGS` warnings every ten seconds.
//! During an outage, transient failures don't cause any warnings, because `OutageLog` reports the
//! outage instead. Suppressed warnings are logged at debug level, and a later message says how many
//! there were. Metrics and listeners still receive every event.

use std::time::Duration;

use tracing::{info, warn};

use super::budget::Budget;
use crate::base::clock::Time;
use crate::base::gauge::{Counted, Gauge};
use crate::store::StoreError;

/// The number of warnings allowed in each period of the budget.
pub(super) const MAX_WARNINGS: u32 = 10;

/// The delay before an outage is reported again. The interval then doubles, up to `MAX_SILENCE`.
const FIRST_REPORT: Duration = Duration::from_secs(5);
const MAX_SILENCE: Duration = Duration::from_secs(60);

/// Limits the rate at which one lock manager logs warnings and slow calls.
#[derive(Default)]
pub(crate) struct FailureLog {
    warnings: Budget,
    /// The budgets for logging slow calls. Waits and holds have separate budgets, so that many
    /// waiters can't crowd out the line about the holder that is blocking them.
    pub(super) long_waits: Budget,
    pub(super) long_holds: Budget,
    /// The budget for warnings about a saved record that a call can't use.
    pub(super) refused_replays: Budget,
    /// The number of shards that are down.
    outages: Gauge,
}

impl FailureLog {
    /// Like [`allows_warning`](Self::allows_warning), but for a failure that an outage could have
    /// caused.
    pub(super) fn allows_transient_warning(&self) -> bool {
        // Suppress the warning during an outage, which `OutageLog` already reports.
        if self.outages.get() > 0 {
            self.warnings.suppress();
            return false;
        }

        self.allows_warning()
    }

    /// Returns whether a call may log a warning. If not, counts the warning as suppressed.
    pub(super) fn allows_warning(&self) -> bool {
        if !self.warnings.take(MAX_WARNINGS) {
            self.warnings.suppress();
            return false;
        }

        let failures = self.warnings.take_suppressed();
        if failures > 0 {
            warn!(
                target: "distlock",
                failures,
                "additional store requests failed and were logged only at debug level"
            );
        }
        true
    }

    /// Logs the start of an outage, which lasts until the returned value is dropped.
    pub(crate) fn down(&self, since: Time, error: &StoreError) -> OutageLog<'_> {
        warn!(
            target: "distlock",
            %error,
            "the store is down: calls with `wait` or `retry` will wait for it to recover, and \
             other calls will fail immediately"
        );
        OutageLog {
            log: self,
            cause: error.to_string(),
            since,
            next: Time::after(FIRST_REPORT),
            _counted: self.outages.count(),
        }
    }
}

/// Logs the progress of one store outage, so that each failed call doesn't have to log its own
/// warning.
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
    /// Logs that the store is still down, if the next report is due.
    pub(crate) fn still_down(&mut self, error: &StoreError) {
        if Time::now() >= self.next {
            let down_for = self.since.age();
            let failures = self.log.warnings.take_suppressed();
            self.next = Time::after(down_for.min(MAX_SILENCE));
            warn!(target: "distlock", %error, ?down_for, failures, "the store is still down");
        }
    }

    /// Logs that the store is responding again, but with a permanent error.
    pub(crate) fn back_but_refusing(self) {
        let failures = self.log.warnings.take_suppressed();
        warn!(
            target: "distlock",
            outage = self.cause,
            failures,
            "the store is responding again, but with a permanent error; see the next failed call \
             for details"
        );
    }

    /// Logs that the store has recovered.
    pub(crate) fn back(self) {
        let down_for = self.since.age();
        let failures = self.log.warnings.take_suppressed();
        info!(target: "distlock", outage = self.cause, ?down_for, failures, "the store is back");
    }
}

/// Logs that a lock manager created by `build_lazy` failed to connect in the background.
pub(crate) fn not_connected(error: &StoreError) {
    warn!(
        target: "distlock",
        %error,
        "the lock manager started, but failed to connect to the store"
    );
}
