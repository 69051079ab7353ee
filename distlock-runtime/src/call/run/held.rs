//! What a call's lifecycle shares with the code inside its future: the lease, the attempt, and the verdict.

use std::mem;
use std::sync::{Arc, OnceLock};

use crate::base::sync::Mutex;
use crate::call::at_most_once::{MarkedAttempt, UnreadableResult};
use crate::lease::Lease;

/// The cell through which a function's body gets its lease. It is set before the body's first poll.
pub(crate) type LeaseCell = Arc<OnceLock<Held>>;

/// A call that holds its locks.
#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
pub(crate) struct Held {
    pub(crate) lease: Lease,
    /// The attempt of a call with `at_most_once`.
    pub(in crate::call) attempt: Option<Arc<MarkedAttempt>>,
    /// Set instead of `attempt` if the call holds its lock only to run `recover`.
    pub(in crate::call) unreadable: Option<Box<UnreadableResult>>,
    pub(super) verdict: Mutex<Verdict>,
}

/// Says what the call saves, if that isn't simply the output of its future.
#[derive(Default)]
#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
pub(crate) enum Verdict {
    /// The output of the call's future decides.
    #[default]
    Open,
    /// A gate has refused to start the function. The call saves nothing, whatever `or_else` returns.
    Refused,
    /// The function has returned, but a lower attribute may still replace its output with an error. This
    /// is the serialized result, or `None` if the function failed.
    Returned(Option<String>),
}

impl Held {
    #[cfg(feature = "idempotent")]
    pub(crate) fn set_verdict(&self, verdict: Verdict) {
        *self.verdict.lock() = verdict;
    }

    /// Returns whether the function has returned or was refused, although the call's future may still
    /// be pending.
    pub(super) fn has_verdict(&self) -> bool {
        !matches!(*self.verdict.lock(), Verdict::Open)
    }

    pub(super) fn take_verdict(&self) -> Verdict {
        mem::take(&mut self.verdict.lock())
    }
}
