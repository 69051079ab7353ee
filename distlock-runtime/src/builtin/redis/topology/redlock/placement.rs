//! Tracks which servers may have each of a lock's values.
//!
//! Each attempt to acquire a lock has its own [`LockValue`]: `<token>`, then `<token>.2`, and so
//! on. A failed attempt is rolled back while the next one runs. Because their values differ, a late
//! release can't delete what the next attempt has set.
//!
//! # Data
//!
//! [`Placements`] maps a lock to the values of its attempts. Each value has a [`CopyState`] for
//! each server.
//!
//! # Invariants
//!
//! - `may_exist` errs on the safe side. It is set before a `SET` is sent, and cleared only when a
//!   reply proves that the value is absent and that no `SET` can still arrive.
//! - No `SET` begins once a value is closed. A release closes the value before it reads
//!   `may_exist`, so either the release sees the server or the `SET` is never sent.
//! - Normally, at most one `SET` of a value is in flight to a server, so one deletion proves that
//!   the value is absent. If a `SET` is sent while the value may still exist, for example after the
//!   connection closed, both might take effect. Each such `SET` needs one more deletion or refusal
//!   before the value is treated as absent.
//! - A request that finds nothing proves that the value is absent only if no `SET` overlapped with
//!   it. See [`Probe`].
//!
//! A lock is *settled* once none of its values can exist on any server. It is then forgotten.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::base::clock::unix_millis;
use crate::base::sync::Mutex;
use crate::builtin::expiring_map::ExpiringMap;
use crate::store::Lock;

/// The locks whose values may exist on some server.
pub(super) struct Placements {
    locks: ExpiringMap<Placement>,
    servers: usize,
}

/// The values of one lock, oldest first.
#[derive(Default)]
struct Placement {
    values: Vec<Arc<LockValue>>,
    /// The number of attempts so far.
    count: u32,
}

/// The value of one attempt to acquire a lock, and its state on each server.
#[derive(Default)]
pub(super) struct LockValue {
    /// The token for this attempt. The first attempt uses the lock's token, and later attempts
    /// append their number, as in `<token>.2`.
    pub(super) token: String,
    /// When the attempt began, in milliseconds since 1970. This timestamp is part of the value
    /// stored in Redis.
    pub(super) asked_at: u64,
    /// Whether any server has reported the value as revoked.
    revoked: AtomicBool,
    /// The state on each server, by its index.
    copies: Mutex<Vec<CopyState>>,
    /// Whether the value is being released or rolled back, so that no `SET` may begin.
    closed: AtomicBool,
    /// Whether the attempt has acquired the lock.
    granted: AtomicBool,
}

/// What we know about a value on one server.
#[derive(Clone, Default)]
struct CopyState {
    /// Whether the value might be on the server now, or might still be written by a `SET`.
    may_exist: bool,
    /// Whether a `SET` may still arrive.
    in_flight: bool,
    /// The number of `SET`s that were sent while the value might already exist. Each deletion or
    /// refusal lowers this number, and only proves that the value is absent if the number is 0.
    repeats: u64,
    /// The number of `SET`s started. A [`Probe`] uses this to detect a concurrent `SET`.
    sets: u64,
    /// Whether the value wasn't found while a `SET` was in flight. That `SET` may never arrive, so
    /// the value should be copied again.
    is_missing: bool,
}

/// A snapshot taken before sending a request that may find the value absent.
///
/// The request may overtake a concurrent `SET`. Its reply therefore proves that the value is absent
/// only if no `SET` was in flight at the snapshot, and none has started since.
pub(super) struct Probe<'a> {
    value: &'a LockValue,
    server: usize,
    /// [`CopyState::sets`] when the probe began.
    sets: u64,
    /// [`CopyState::in_flight`] when the probe began.
    in_flight: bool,
}

impl Placements {
    pub(super) fn new(servers: usize) -> Placements {
        Placements {
            locks: ExpiringMap::new(),
            servers,
        }
    }

    /// Begins an attempt, and blocks any more `SET`s from earlier attempts. Returns the new value,
    /// and the earlier values that may still exist on some server.
    pub(super) fn begin(&self, lock: &Lock<'_>) -> (Arc<LockValue>, Vec<Arc<LockValue>>) {
        self.locks.change(lock, |placement| {
            let placement = placement.get_or_insert_default();
            for value in &placement.values {
                value.close();
            }
            placement.values.retain(|value| !value.is_absent());
            let earlier = placement.values.clone();

            placement.count += 1;
            let token = match placement.count {
                1 => lock.token.to_owned(),
                number => format!("{}.{number}", lock.token),
            };
            let value = Arc::new(LockValue::new(token, self.servers));
            placement.values.push(value.clone());
            (value, earlier)
        })
    }

    /// Returns all values of a lock. If we have no record of the lock, it may have been acquired
    /// through another store. We then assume that it was acquired in one attempt, whose value may
    /// exist on every server.
    fn of(&self, lock: &Lock<'_>) -> Vec<Arc<LockValue>> {
        self.locks.change(lock, |placement| {
            let unknown = || {
                let value = LockValue::new(lock.token.to_owned(), self.servers);
                for copy in &mut *value.copies.lock() {
                    copy.may_exist = true;
                }
                value.grant();
                Placement {
                    values: vec![Arc::new(value)],
                    count: 1,
                }
            };

            placement.get_or_insert_with(unknown).values.clone()
        })
    }

    /// Blocks any more `SET`s of a lock's values. Returns the values that may still exist on some
    /// server.
    pub(super) fn close(&self, lock: &Lock<'_>) -> Vec<Arc<LockValue>> {
        let mut values = self.of(lock);
        for value in &values {
            value.close();
        }
        values.retain(|value| !value.is_absent());
        values
    }

    /// Returns the values under which we might hold a lock. These come from the successful attempts
    /// and from the latest attempt. The latest attempt is included because it might be reacquiring
    /// a lock that we already hold.
    pub(super) fn holding(&self, lock: &Lock<'_>) -> Vec<Arc<LockValue>> {
        let mut values = self.of(lock);
        let last = values.last().cloned();
        values.retain(|value| {
            value.granted.load(Ordering::SeqCst)
                || last.as_ref().is_some_and(|last| Arc::ptr_eq(value, last))
        });
        values
    }

    /// Returns `true` if none of the lock's values can exist on any server. In that case, also
    /// removes the lock's entry.
    pub(super) fn is_settled(&self, lock: &Lock<'_>) -> bool {
        self.locks.change(lock, |placement| {
            if let Some(Placement { values, .. }) = placement
                && values.iter().all(|value| value.is_absent())
            {
                *placement = None;
            }
            placement.is_none()
        })
    }
}

impl LockValue {
    fn new(token: String, servers: usize) -> LockValue {
        LockValue {
            token,
            asked_at: unix_millis(),
            copies: Mutex::new(vec![CopyState::default(); servers]),
            ..LockValue::default()
        }
    }

    /// Calls `change` with the state on one server, under the mutex.
    fn with<T: Default>(&self, server: usize, change: impl FnOnce(&mut CopyState) -> T) -> T {
        self.copies
            .lock()
            .get_mut(server)
            .map(change)
            .unwrap_or_default()
    }

    /// Records that a `SET` is about to be sent. Returns `false` if the value is being released or
    /// rolled back.
    #[must_use = "the command must not be sent if this returns `false`"]
    pub(super) fn begin_set(&self, server: usize) -> bool {
        self.with(server, |copy| {
            // Check under the mutex. A release that closes the value after this check reads
            // `may_exist` under the same mutex, and so sees this server.
            let open = !self.closed.load(Ordering::SeqCst);
            if open {
                copy.repeats += u64::from(copy.may_exist);
                copy.is_missing = false;
                copy.may_exist = true;
                copy.in_flight = true;
                copy.sets += 1;
            }
            open
        })
    }

    /// Prevents any further `SET` of the value.
    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
    }

    /// Records that the attempt has acquired the lock.
    pub(super) fn grant(&self) {
        self.granted.store(true, Ordering::SeqCst);
    }

    /// Records that a server has reported the value as revoked.
    pub(super) fn revoke(&self) {
        self.revoked.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.revoked.load(Ordering::SeqCst)
    }

    /// Records that the server has set the value. If the `SET` was repeated, another one may still
    /// arrive, so `in_flight` stays set.
    pub(super) fn was_set(&self, server: usize) {
        self.with(server, |copy| {
            copy.in_flight &= copy.repeats > 0;
            copy.is_missing = false;
        });
    }

    /// Records that a `SET` was refused or never sent, or that the value it wrote has been deleted
    /// from the server.
    pub(super) fn mark_absent(&self, server: usize) {
        self.with(server, CopyState::mark_absent);
    }

    /// Takes a snapshot. Call this before sending a request that may find the value absent.
    pub(super) fn probe(&self, server: usize) -> Probe<'_> {
        let (sets, in_flight) = self.with(server, |copy| (copy.sets, copy.in_flight));
        Probe {
            value: self,
            server,
            sets,
            in_flight,
        }
    }

    pub(super) fn may_exist(&self, server: usize) -> bool {
        self.with(server, |copy| copy.may_exist)
    }

    /// Returns `true` if we hold the lock under this value, and the value needs to be copied to
    /// the server.
    pub(super) fn lacks(&self, server: usize) -> bool {
        let is_held = self.granted.load(Ordering::SeqCst) && !self.closed.load(Ordering::SeqCst);
        is_held && self.with(server, |copy| copy.is_missing || !copy.may_exist)
    }

    /// Returns `true` if no server can have the value.
    fn is_absent(&self) -> bool {
        !self.copies.lock().iter().any(|copy| copy.may_exist)
    }
}

impl Probe<'_> {
    /// Records that the request didn't find the value. This proves that the value is absent only if
    /// no `SET` overlapped with the request.
    pub(super) fn found_nothing(self) {
        self.value.with(self.server, |copy| {
            if self.sets != copy.sets {
                return;
            }

            if self.in_flight {
                copy.is_missing = copy.in_flight;
            } else {
                copy.mark_absent();
            }
        });
    }
}

impl CopyState {
    fn mark_absent(&mut self) {
        // If the `SET` was repeated, another one may have written the value, or may still do so.
        if self.repeats > 0 {
            self.repeats -= 1;
        } else {
            self.may_exist = false;
            self.in_flight = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{LockValue, Placements};
    use crate::store::Lock;

    const LOCK: Lock<'_> = Lock::new(
        "k",
        "0f8fad5b-d9cb-469f-a165-70867728950e",
        Duration::from_secs(1),
    );

    #[test]
    fn no_new_set_starts_after_the_value_is_closed() {
        let value = LockValue::new(String::new(), 5);
        assert!(value.begin_set(0));
        value.close();
        assert!(!value.begin_set(1) && !value.begin_set(0));
        assert!(value.may_exist(0) && !value.may_exist(1));
        value.probe(0).found_nothing();
        assert!(value.may_exist(0), "its request may still come");
        value.was_set(0);
        value.probe(0).found_nothing();
        assert!(value.is_absent());
    }

    #[test]
    fn a_probe_may_overtake_a_concurrent_set() {
        let value = LockValue::new(String::new(), 5);
        let earlier = value.probe(0);
        assert!(value.begin_set(0));
        let later = value.probe(0);
        value.was_set(0);
        earlier.found_nothing();
        later.found_nothing();
        assert!(value.may_exist(0));
        let last = value.probe(0);
        assert!(value.begin_set(1));
        last.found_nothing();
        assert!(
            !value.may_exist(0),
            "a request to another server doesn't count"
        );
    }

    #[test]
    fn a_resent_value_may_still_exist_after_one_copy_is_freed() {
        let value = LockValue::new(String::new(), 5);
        assert!(value.begin_set(3) && value.begin_set(3));
        value.was_set(3);
        value.mark_absent(3);
        value.probe(3).found_nothing();
        assert!(
            value.may_exist(3),
            "one of them was freed, and the other may come"
        );
        value.mark_absent(3);
        assert!(value.is_absent());
    }

    #[test]
    fn a_value_is_copied_again_although_its_first_set_may_still_arrive() {
        let value = LockValue::new(String::new(), 5);
        assert!(value.begin_set(0));
        value.grant();
        assert!(!value.lacks(0));

        value.probe(0).found_nothing();
        assert!(value.lacks(0) && value.begin_set(0));
        value.was_set(0);
        assert!(!value.lacks(0));

        value.mark_absent(0);
        assert!(value.may_exist(0), "the first `SET` may still arrive");
        value.mark_absent(0);
        assert!(value.is_absent());
    }

    #[test]
    fn a_probe_that_overtook_a_set_does_not_cause_another_copy() {
        let value = LockValue::new(String::new(), 5);
        value.grant();
        let earlier = value.probe(0);
        assert!(value.begin_set(0));
        earlier.found_nothing();
        assert!(!value.lacks(0));

        let [answered_first, answered_last] = [value.probe(0), value.probe(0)];
        answered_first.found_nothing();
        value.was_set(0);
        answered_last.found_nothing();
        assert!(!value.lacks(0));
    }

    #[test]
    fn each_attempt_uses_a_new_value_until_earlier_ones_are_gone() {
        let placements = Placements::new(3);
        let (first, _) = placements.begin(&LOCK);
        assert!(first.token == LOCK.token && first.begin_set(2) && !placements.is_settled(&LOCK));
        let (second, earlier) = placements.begin(&LOCK);
        assert!(second.token == format!("{}.2", LOCK.token) && earlier.len() == 1);
        assert!(
            !first.begin_set(1),
            "an earlier attempt sets nothing any more"
        );
        first.mark_absent(2);
        assert!(placements.is_settled(&LOCK) && placements.begin(&LOCK).0.token == LOCK.token);
    }

    #[test]
    fn an_unknown_lock_may_exist_on_every_server() {
        let placements = Placements::new(3);
        let values = placements.of(&LOCK);
        assert!((0..3).all(|server| values[0].may_exist(server)) && !values[0].may_exist(3));
    }
}
