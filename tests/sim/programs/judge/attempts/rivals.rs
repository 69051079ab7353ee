//! Follows the results that compete for a key.
//!
//! A save never replaces a result. If an attempt has lost its lock, another call's result can
//! therefore take the place of its own, and may expire sooner than its own would have.

use std::time::Duration;

use super::Attempt;
use crate::sim::age;
use crate::sim::programs::Call;
use crate::sim::programs::judge::{Judge, SeenLease, at_least};

/// A result that a call has tried to save.
pub(super) struct Rival {
    key: String,
    call: Call,
    /// When the function or `recover` returned the result.
    made: Duration,
    keep: Duration,
}

impl Judge {
    /// Records that the function of `call`, or its `recover`, has returned a result.
    pub(in crate::sim::programs) fn record_rival(&mut self, call: Call) {
        for (key, level) in self.result_keys(call) {
            self.attempts.rivals.push(Rival {
                key,
                call,
                made: age(),
                keep: level.keep().unwrap_or_default(),
            });
        }
    }

    pub(in crate::sim::programs::judge) fn has_result_to_save(&self, call: Call) -> bool {
        self.attempts.rivals.iter().any(|it| it.call == call)
    }

    /// Returns whether `call` may have been unable to save its result while it held its locks.
    pub(super) fn may_save_late(&self, call: Call) -> bool {
        self.has_lost_a_lock(call) || self.was_disrupted(self.call(call).user)
    }

    /// Returns whether `call` has lost a lock of its function, or of its latest lookup.
    pub(in crate::sim::programs::judge) fn has_lost_a_lock(&self, call: Call) -> bool {
        let record = self.call(call);
        match &record.lookup_leases {
            Some(leases) if record.leases.is_empty() => leases.iter().any(SeenLease::is_lost),
            _ => record.leases.iter().any(SeenLease::is_lost),
        }
    }

    /// Returns whether another call's result may have taken the place of the attempt's, and have
    /// expired since.
    pub(super) fn has_expired_rival(&self, attempt: &Attempt) -> bool {
        let has_expired = |rival: &Rival| {
            let is_newer = rival.made >= attempt.started;
            let was_pending =
                self.may_save_late(rival.call) && attempt.started < rival.made + rival.keep;

            // The key had no result when the attempt started, so the rival was saved after that.
            let end = rival.made.max(attempt.started) + at_least(rival.keep);
            (is_newer || was_pending) && age() >= end
        };

        let rivals = self.attempts.rivals.iter();
        let mut others = rivals.filter(|it| it.key == attempt.key && it.call != attempt.call);
        self.may_save_late(attempt.call) && others.any(has_expired)
    }
}
