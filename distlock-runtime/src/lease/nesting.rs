//! The lease of a nested (reentrant) call.
//!
//! A nested lease has no deadline and isn't renewed. Instead, it refers to the *outer* leases that
//! hold its keys, and it is held for as long as all of them are. An outer lease may itself be
//! nested. Leases that aren't nested are called *roots*, and the watchdog renews those.

use std::cmp::Reverse;
use std::iter::once;
use std::sync::{Arc, Weak};

use tokio::sync::Semaphore;

use super::Lease;
use super::phase::Phase;
use crate::FencingToken;
use crate::base::clock::Time;
use crate::base::erased::sort_by_key;
use crate::request::Request;
use crate::store::LockMode;
use crate::types::key::Key;

/// The number of permits in the semaphore that serves as a key's read-write lock. Tokio's `RwLock`
/// uses the same number.
const PERMITS: u32 = u32::MAX >> 3;

impl Lease {
    /// Creates the lease of a call whose keys are held by the `outer` leases.
    pub(crate) fn nested(request: Arc<Request>, outer: Vec<Lease>) -> Lease {
        let Some(first) = outer.first() else {
            return Lease::none();
        };

        // A fencing token is valid only for the keys of its own lease, so inherit a token only from
        // a lease that holds all of this call's keys.
        let has_all_keys = |lease: &&Lease| request.keys.iter().all(|key| lease.has_key(key));
        let token = outer
            .iter()
            .flat_map(Lease::with_outer)
            .filter(has_all_keys)
            .filter_map(Lease::any_fencing_token)
            .max();

        let acquired = first.0.acquired;
        let acquisition = first.0.acquisition.clone().taken_over(request);
        let lease = Lease::new(acquisition, token, Weak::new(), outer.into(), acquired);
        lease.0.state.start(Phase::Until(Time::FAR_FUTURE));

        // Register with the outer leases, so that they wake this call's task when they end.
        for outer in &lease.0.outer {
            let mut nested = outer.0.nested.lock();

            // Remove finished calls only when the list is full, and then leave as much room as is
            // in use. Each call then pays for a constant share of one scan.
            if nested.len() == nested.capacity() {
                nested.retain(|nested| nested.strong_count() > 0);
                let running = nested.len();
                nested.shrink_to(2 * running + 1);
                nested.reserve(running);
            }
            nested.push(Arc::downgrade(&lease.0));
        }

        lease
    }

    pub(crate) fn is_nested(&self) -> bool {
        !self.0.outer.is_empty()
    }

    /// Returns whether `self` and `other` are the same lease.
    pub(crate) fn is(&self, other: &Lease) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(crate) fn has_key(&self, key: &Key) -> bool {
        self.request().keys.iter().any(|held| held == key)
    }

    /// Returns this lease and all leases that it depends on, without duplicates.
    pub(crate) fn with_outer(&self) -> Vec<&Lease> {
        once(self).chain(&self.0.ancestors).collect()
    }

    /// Returns the leases in [`with_outer`](Self::with_outer) that the watchdog renews. There is
    /// always at least one.
    pub(crate) fn roots(&self) -> Vec<&Lease> {
        self.with_outer()
            .into_iter()
            .filter(|lease| !lease.is_nested())
            .collect()
    }

    /// Returns the lease through which this one holds `key`, or `None` if this is a root.
    pub(crate) fn outer_of(&self, key: &Key) -> Option<&Lease> {
        self.0.outer.iter().find(|outer| outer.has_key(key))
    }

    /// Returns the root lease that holds `key`.
    pub(crate) fn root_of(&self, key: &Key) -> &Lease {
        self.outer_of(key).map_or(self, |outer| outer.root_of(key))
    }

    /// Identifies the outer call whose nested calls have to take turns in holding `key` in their
    /// transactions. Returns `None` if this call isn't nested.
    ///
    /// That is the outermost call, unless a closer one holds the key in its own transaction, which
    /// this call must not wait for.
    #[cfg(feature = "postgres")]
    pub(crate) fn transaction_scope(&self, key: &Key) -> Option<u64> {
        let outer = self.outer_of(key)?;
        let wider = outer.transaction_scope(key);
        wider
            .filter(|_| !outer.is_held_in_transaction())
            .or(Some(outer.0.number))
    }

    /// Records that this lease and `lower` belong to two attributes of one function.
    pub(crate) fn stack_on(&self, lower: &Lease) {
        self.0.stacked.lock().push(lower.downgrade());
        lower.0.stacked.lock().push(self.downgrade());
    }

    /// Undoes [`stack_on`](Self::stack_on), for a lease that another one will replace.
    pub(crate) fn unstack(&self) {
        let is_self = |lease: &super::WeakLease| lease.0.as_ptr() == Arc::as_ptr(&self.0);
        for other in self.stacked() {
            other.0.stacked.lock().retain(|lease| !is_self(lease));
        }
    }

    /// Returns the leases of the function's other attributes. One that no longer exists is
    /// represented by a lease that has ended.
    pub(crate) fn stacked(&self) -> Vec<Lease> {
        let upgrade = |lease: &super::WeakLease| lease.upgrade().unwrap_or_else(Lease::none);
        self.0.stacked.lock().iter().map(upgrade).collect()
    }

    /// Raises the fencing token of this lease and all its outer leases to at least `token`, which
    /// must have been issued for all their keys.
    ///
    /// The outer calls need the new token too, because their later writes would otherwise be
    /// rejected as stale.
    pub(crate) fn raise_fencing_token(&self, token: FencingToken) {
        for lease in self.with_outer() {
            let mut known = lease.0.fencing_token.lock();
            *known = (*known).max(Some(token));
        }
    }

    /// Wakes the functions of all calls that depend on this lease, so that they notice that it has
    /// ended.
    pub(super) fn wake_nested(&self) {
        let nested = std::mem::take(&mut *self.0.nested.lock());
        for nested in nested.iter().filter_map(Weak::upgrade).map(Lease) {
            nested.0.body.wake();
            nested.wake_nested();
        }
    }

    /// Returns the semaphore that provides mutual exclusion between nested calls for `key`, along
    /// with the number of permits to acquire. A reader needs one permit, and any other mode needs
    /// all of them.
    pub(crate) fn nested_lock(&self, key: &Key, mode: LockMode) -> Option<(&Arc<Semaphore>, u32)> {
        let keys = &self.request().keys;
        let create = |_| Arc::new(Semaphore::new(PERMITS as usize));
        let locks = self
            .0
            .nested_locks
            .get_or_init(|| keys.iter().map(create).collect());

        let lock = locks.get(keys.iter().position(|known| known == key)?)?;
        Some((lock, if mode == LockMode::Read { 1 } else { PERMITS }))
    }
}

/// Returns the `outer` leases and all leases that they depend on. Many paths can lead to one lease,
/// so following the links on each check would take exponential time.
pub(super) fn ancestors(outer: &[Lease]) -> Box<[Lease]> {
    if outer.is_empty() {
        return Box::default();
    }

    // A lease is always newer than its outer leases.
    let mut all: Vec<_> = outer.iter().flat_map(Lease::with_outer).collect();
    sort_by_key(&mut all, |lease| Reverse(lease.0.number));
    all.dedup_by_key(|lease| lease.0.number);
    all.into_iter().cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LostReason;

    fn root() -> Lease {
        let lease = Lease::none();
        lease.0.state.start(Phase::Until(Time::FAR_FUTURE));
        lease
    }

    fn nested_in(outer: &[&Lease]) -> Lease {
        let outer = outer.iter().map(|lease| (*lease).clone()).collect();
        Lease::nested(Arc::new(Request::nothing()), outer)
    }

    /// Each lease depends on the two before it, as in a recursive call for two of three keys. There
    /// are more than 10^20 paths from the last lease to the first.
    #[test]
    fn an_ancestor_is_visited_once_however_many_paths_lead_to_it() {
        let first = root();
        let (mut previous, mut last) = (first.clone(), root());
        for _ in 0..100 {
            (last, previous) = (nested_in(&[&previous, &last]), last);
        }

        assert!(last.is_held() && last.check().is_ok());

        let retention = last.retain().unwrap();
        assert!(first.seal().is_some() && previous.seal().is_some());
        drop(retention);
        assert!(first.seal().is_none() && last.retain().is_none());

        first.lose(LostReason::Revoked, 0);
        assert_eq!(last.check(), Err(LostReason::Revoked));
        assert!(!last.is_held());
    }

    /// A scan is visible because it removes the entries of finished calls.
    #[test]
    fn finished_calls_are_pruned_in_a_few_scans() {
        let outer = root();
        let entries = || outer.0.nested.lock().len();

        let (mut running, mut scans) = (Vec::new(), 0);
        for _ in 0..1_000 {
            let before = entries();
            drop(nested_in(&[&outer]));
            running.push(nested_in(&[&outer]));
            scans += usize::from(entries() < before + 2);
        }
        assert!(scans < 30, "{scans}");

        running.clear();
        for _ in 0..4_000 {
            drop(nested_in(&[&outer]));
        }
        assert!(entries() < 10, "{}", entries());
    }
}
