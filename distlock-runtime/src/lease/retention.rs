//! Delays the end of a call for work that outlives it: a blocking closure, a detached nested call, a
//! result that is being saved, or `min_hold`.
//!
//! This works by reference counting. All [`Retention`]s of a lease share one [`Retained`]. If the call
//! finishes first, it leaves what it holds there, to be dropped along with the last retention.
//!
//! Work that starts after the lock was lost doesn't delay the release, but an at-most-once attempt still
//! has to outlive it. Such work retains only the attempt, through a second [`Retained`].

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::Lease;
use crate::base::clock::Time;
use crate::base::sync::Mutex;

/// Prevents a lease and its outer leases from being released. They can still be lost.
pub(crate) struct Retention {
    /// These drop in order, so a nested call ends before its outer calls do.
    _innermost_first: Vec<Arc<Retained>>,
}

/// Stores a finished call's holdings, and drops them along with the last retention.
#[derive(Default)]
pub(crate) struct Retained(Mutex<Vec<Box<dyn Send>>>);

impl Retained {
    pub(crate) fn defer(&self, rest: impl Send + 'static) {
        self.0.lock().push(Box::new(rest));
    }
}

/// The retentions of one lease.
#[derive(Default)]
pub(super) struct Retentions {
    retained: Weak<Retained>,
    accepts: Accepts,
}

#[derive(Default, PartialEq)]
enum Accepts {
    #[default]
    Always,
    /// The call has finished, so only work that already retains the lease can pass it on.
    WhileRetained,
    Never,
}

impl Retentions {
    fn add(&mut self) -> Option<Arc<Retained>> {
        let retained = match self.accepts {
            Accepts::Always => self.retained.upgrade().unwrap_or_default(),
            Accepts::WhileRetained => self.retained.upgrade()?,
            Accepts::Never => return None,
        };
        self.retained = Arc::downgrade(&retained);
        Some(retained)
    }
}

impl Lease {
    /// Delays the release until the returned value is dropped. Returns `None` if the release has
    /// already started.
    pub(crate) fn retain(&self) -> Option<Retention> {
        let mut all = Vec::new();
        for lease in self.0.ancestors.iter().rev().chain([self]) {
            let retained = lease.0.retentions.lock().add()?;
            all.push(retained);
        }

        all.reverse();
        Some(Retention {
            _innermost_first: all,
        })
    }

    /// Retains what work that outlives the call needs: the lock if it is still held, and otherwise
    /// only the call's at-most-once attempt.
    pub(crate) fn retain_for_work(&self) -> Option<Retention> {
        if self.is_held() {
            return self.retain();
        }

        let of_attempt = || Retention {
            _innermost_first: Vec::from_iter(self.mark_state().lock().retentions.add()),
        };
        self.settings().at_most_once.then(of_attempt)
    }

    /// Returns the state of the retentions that were made after the lock was lost, if any are left.
    pub(crate) fn retained_attempt(&self) -> Option<Arc<Retained>> {
        self.0
            .mark_state
            .get()?
            .lock()
            .retentions
            .retained
            .upgrade()
    }

    /// Returns the state of the retentions that are left, whether they retain the lock or the attempt.
    #[cfg(feature = "idempotent")]
    pub(crate) fn retained(&self) -> Option<Arc<Retained>> {
        let of_lock = self.0.retentions.lock().retained.upgrade();
        of_lock.or_else(|| self.retained_attempt())
    }

    /// Retains the leases that a nested call's lease depends on, unless they have been released.
    #[cfg(feature = "idempotent")]
    pub(crate) fn retain_outer(&self) -> Vec<Retention> {
        self.0.outer.iter().filter_map(Lease::retain).collect()
    }

    /// Records that the call has finished, and returns the state of the retentions that are left. If
    /// there are none, the lock can be released, because nothing can retain it any more.
    pub(crate) fn seal(&self) -> Option<Arc<Retained>> {
        let mut retentions = self.0.retentions.lock();
        if retentions.accepts == Accepts::Always {
            retentions.accepts = Accepts::WhileRetained;
        }
        retentions.retained.upgrade()
    }

    /// Prevents all further retentions if `min_hold` is the only one, and less than `longest` of it is
    /// left. Returns its state and its end.
    pub(crate) fn seal_for_min_hold(&self, longest: Duration) -> Option<(Arc<Retained>, Time)> {
        // Count first. If `min_hold` hasn't ended afterwards, it must have been the one retention.
        let mut retentions = self.0.retentions.lock();
        let is_alone = retentions.retained.strong_count() == 1;
        let end = self.state()?.min_hold_end()?;
        if !is_alone || end.remaining() >= longest {
            return None;
        }

        retentions.accepts = Accepts::Never;
        Some((retentions.retained.upgrade()?, end))
    }

    /// Returns whether only the saves of results keep `retained` alive, apart from the caller.
    pub(crate) fn is_only_saving(&self, retained: &Arc<Retained>) -> bool {
        let others = Arc::strong_count(retained) - 1;
        self.state().is_some_and(|it| it.saves as usize >= others)
    }
}
