//! The state that a call's lifecycle shares with the code inside its future: the lease, the
//! at-most-once attempt, and a `Verdict` that can override what the call saves.

use std::mem;
use std::sync::{Arc, OnceLock};

use crate::base::sync::Mutex;
use crate::call::at_most_once::{MarkedAttempt, UnreadableResult};
use crate::lease::Lease;

/// The cell that gives a function's body access to its lease. It is set before the body is first
/// polled.
pub(crate) type LeaseCell = Arc<OnceLock<Held>>;

/// The state of a call that holds its locks.
#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
pub(crate) struct Held {
    pub(crate) lease: Lease,
    /// The attempt of a call with `at_most_once`.
    pub(in crate::call) attempt: Option<Arc<MarkedAttempt>>,
    /// Set instead of `attempt` if the call holds its lock only to run `recover`.
    pub(in crate::call) unreadable: Option<Box<UnreadableResult>>,
    pub(super) verdict: Mutex<Verdict>,
}

/// Overrides what a call saves, which is normally the output of its future.
#[derive(Default)]
#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
pub(crate) enum Verdict {
    /// The output of the call's future determines what is saved.
    #[default]
    Open,
    /// An at-most-once check prevented the function from starting. The call saves nothing,
    /// regardless of what `or_else` returns.
    Refused,
    /// The function has returned. Contains its serialized result, or `None` if it failed.
    ///
    /// The result is captured here because a function can have several lock attributes, and an
    /// inner attribute could still replace the output with an error.
    Returned(Option<String>),
}

impl Held {
    #[cfg(feature = "idempotent")]
    pub(crate) fn set_verdict(&self, verdict: Verdict) {
        *self.verdict.lock() = verdict;
    }

    /// Returns whether the function has returned or a gate has refused to start it. The call's
    /// future may still be pending in either case.
    pub(super) fn has_verdict(&self) -> bool {
        !matches!(*self.verdict.lock(), Verdict::Open)
    }

    pub(super) fn take_verdict(&self) -> Verdict {
        mem::take(&mut self.verdict.lock())
    }
}
