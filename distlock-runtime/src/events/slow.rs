//! Logging for calls that wait for a lock, or hold it, for a long time.
//!
//! A line is logged each time a wait or a hold passes one of the `MILESTONES`. If it has passed the
//! first milestone, another line is logged when it ends. Each wait or hold therefore logs at most
//! seven lines per key. A lock manager also has one rate limit for waits and one for holds, and
//! lines that exceed the limit are logged at debug level.
//!
//! distlock checks for a slow holder only when the holder's lock is renewed, so the message can
//! come later than its milestone. If several calls in a process are waiting for the same lock, only
//! the first of those calls is logged.
//!
//! Leaders are never logged as slow, and time spent in `min_hold` doesn't count toward a slow hold.

use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use tracing::{debug, field, info};

use super::Reporter;

const MILESTONES: [Duration; 6] = [
    Duration::from_secs(5),
    Duration::from_secs(60),
    Duration::from_mins(10),
    Duration::from_secs(3_600),
    Duration::from_hours(6),
    Duration::from_hours(24),
];

/// How many lines a lock manager may log per rate-limit period. Waits and holds are limited
/// separately.
const MAX_LINES: u32 = 20;

/// The duration of a slow wait or hold.
#[derive(Clone, Copy)]
enum Slow {
    Wait(Duration),
    Hold(Duration),
}

impl Reporter<'_> {
    /// Logs that the call is still waiting, if the wait has reached a new milestone.
    pub(crate) fn still_waiting(self, waited: Duration) {
        if is_new_milestone(&self.context.wait_milestones, waited) {
            self.log_slow(Slow::Wait(waited), "call is still waiting for its lock");
        }
    }

    /// Logs the end of a long wait, whether or not the call acquired the lock.
    pub(crate) fn wait_ended(self, waited: Duration) {
        if waited >= MILESTONES[0] {
            self.log_slow(Slow::Wait(waited), "call waited a long time for its lock");
        }
    }

    /// Logs that the lock is still held, if the hold has reached a new milestone.
    pub(crate) fn still_held(self, held_for: Duration) {
        let excess = held_for.saturating_sub(self.context.min_hold);
        if is_new_milestone(&self.context.hold_milestones, excess) {
            self.log_slow(Slow::Hold(held_for), "lock is still held");
        }
    }

    /// Logs a long hold when it is over.
    pub(super) fn hold_ended(self, held_for: Duration) {
        if held_for.saturating_sub(self.context.min_hold) >= MILESTONES[0] {
            self.log_slow(Slow::Hold(held_for), "lock was held for a long time");
        }
    }

    #[cold]
    fn log_slow(self, slow: Slow, text: &str) {
        let context = self.context;
        if context.origin.is_quiet() {
            return;
        }

        let budgets = &context.failures;
        let (budget, waited, held_for) = match slow {
            Slow::Wait(time) => (&budgets.long_waits, Some(field::debug(time)), None),
            Slow::Hold(time) => (&budgets.long_holds, None, Some(field::debug(time))),
        };

        // Catch any panic in the logger. The caller may already be unwinding, and a second panic
        // would abort the process.
        let _ = super::contained(|| {
            if !budget.take(MAX_LINES) {
                budget.suppress();
                event!(debug, self, "slow", { waited, held_for, }, "{text}");
                return;
            }

            let suppressed = Some(budget.take_suppressed()).filter(|lines| *lines > 0);
            event!(info, self, "slow", { waited, held_for, suppressed, }, "{text}");
        });
    }
}

/// Updates `passed` to the number of milestones that `time` has reached, and returns whether the
/// number increased.
fn is_new_milestone(passed: &AtomicU8, time: Duration) -> bool {
    let reached = MILESTONES.partition_point(|milestone| *milestone <= time);
    let reached = u8::try_from(reached).unwrap_or(u8::MAX);
    reached > 0 && passed.fetch_max(reached, Ordering::Relaxed) < reached
}
