//! Tracks which servers may have each of a lock's values.
//!
//! Each attempt to acquire a lock has its own [`LockValue`]. A call's first attempt uses `<token>`,
//! and later attempts use `<token>.<number>`. A failed attempt is rolled back while the next one
//! runs. Because their values differ, a late release can't delete what a later attempt has set.
//!
//! # Data
//!
//! [`Placements`] maps a lock to the values of its attempts. Each value has a [`CopyState`] for
//! each server.
//!
//! # Invariants
//!
//! - A number is never used twice. A lock's entry can be forgotten while one of its releases is
//!   still in flight, so the numbers come from one counter for the whole store.
//! - A `SET` is unanswered until its own reply arrives. Until then, the value may exist on that
//!   server, whatever other requests find or delete.
//! - No `SET` begins once a value is closed. A release closes the value before it reads
//!   `may_exist`, so either the release sees the server or the `SET` is never sent.
//! - Any other request proves something only about the `SET`s that were answered before it was
//!   sent. See [`Probe`].
//!
//! A lock is *settled* once none of its values can exist on any server. It is then forgotten.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::base::clock::unix_millis;
use crate::base::sync::Mutex;
use crate::builtin::expiring_map::ExpiringMap;
use crate::store::Lock;

/// The locks whose values may exist on some server.
pub(super) struct Placements {
    /// The values of each lock, oldest first.
    locks: ExpiringMap<Vec<Arc<LockValue>>>,
    /// The number for the next attempt that isn't a call's first. The scripts treat a value without
    /// a number as number 1.
    next_number: AtomicU64,
    servers: usize,
}

/// The value of one attempt to acquire a lock, and its state on each server.
#[derive(Default)]
pub(super) struct LockValue {
    /// The token for this attempt. The first attempt uses the lock's token, and later attempts
    /// append a number, as in `<token>.2`.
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
    /// The number of `SET`s without a reply. Each may have written the value, or may still do so.
    unanswered: u64,
    /// The number of `SET`s that the server has granted.
    writes: u64,
    /// How many of those writes are known to have been deleted or replaced, or to have expired.
    gone: u64,
}

/// A snapshot taken before sending a request that may delete the value or find it absent.
///
/// The request may overtake a concurrent `SET`, so its reply only covers the earlier writes.
pub(super) struct Probe<'a> {
    value: &'a LockValue,
    server: usize,
    /// [`CopyState::writes`] when the probe began.
    writes: u64,
}

impl Placements {
    pub(super) fn new(servers: usize) -> Placements {
        Placements {
            locks: ExpiringMap::new(),
            next_number: AtomicU64::new(2),
            servers,
        }
    }

    /// Begins an attempt, and blocks any more `SET`s from earlier attempts. Returns the new value,
    /// and the earlier values that may still exist on some server.
    pub(super) fn begin(&self, lock: &Lock<'_>) -> (Arc<LockValue>, Vec<Arc<LockValue>>) {
        self.locks.change(lock, |values| {
            let token = if values.is_some() || lock.asked_before {
                let number = self.next_number.fetch_add(1, Ordering::Relaxed);
                format!("{}.{number}", lock.token)
            } else {
                lock.token.to_owned()
            };

            let values = values.get_or_insert_default();
            for value in &*values {
                value.close();
            }
            values.retain(|value| !value.is_absent());
            let earlier = values.clone();

            let value = Arc::new(LockValue::new(token, self.servers));
            values.push(value.clone());
            (value, earlier)
        })
    }

    /// Returns all values of a lock. If we have no record of the lock, it may have been acquired
    /// through another store. We then assume that it was acquired in one attempt, whose value may
    /// exist on every server.
    fn of(&self, lock: &Lock<'_>) -> Vec<Arc<LockValue>> {
        self.locks.change(lock, |values| {
            let unknown = || {
                let value = LockValue::new(lock.token.to_owned(), self.servers);
                for copy in &mut *value.copies.lock() {
                    copy.writes = 1;
                }
                value.grant();
                vec![Arc::new(value)]
            };

            values.get_or_insert_with(unknown).clone()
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

    /// Returns the values under which we might hold a lock.
    ///
    /// Once the latest attempt has acquired the lock, only its value counts, because a delayed
    /// attempt could still replace an earlier value and be rolled back. Until then, the call may be
    /// reacquiring a lock that it holds, so the values of successful attempts count too.
    pub(super) fn holding(&self, lock: &Lock<'_>) -> Vec<Arc<LockValue>> {
        let mut values = self.of(lock);
        let latest = values.pop();
        let is_superseded = latest.as_ref().is_some_and(|latest| latest.is_granted());

        values.retain(|value| value.is_granted() && !is_superseded);
        values.extend(latest);
        values
    }

    /// Returns `true` if none of the lock's values can exist on any server. In that case, also
    /// removes the lock's entry.
    pub(super) fn is_settled(&self, lock: &Lock<'_>) -> bool {
        self.locks.change(lock, |values| {
            values.take_if(|values| values.iter().all(|value| value.is_absent()));
            values.is_none()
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
        self.copies.lock().get_mut(server).map_or_default(change)
    }

    /// Records that a `SET` is about to be sent. Returns `false` if the value is being released or
    /// rolled back.
    #[must_use = "the command must not be sent if this returns `false`"]
    pub(super) fn begin_set(&self, server: usize) -> bool {
        self.with(server, |copy| {
            // Check under the mutex. A release that closes the value after this check reads
            // `may_exist` under the same mutex, and so sees this server.
            let open = !self.closed.load(Ordering::SeqCst);
            copy.unanswered += u64::from(open);
            open
        })
    }

    /// Records the reply to a `SET`, or that the `SET` was never sent.
    pub(super) fn finish_set(&self, server: usize, is_written: bool) {
        self.with(server, |copy| {
            copy.unanswered = copy.unanswered.saturating_sub(1);
            copy.writes += u64::from(is_written);
        });
    }

    /// Prevents any further `SET` of the value.
    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
    }

    /// Records that the attempt has acquired the lock.
    pub(super) fn grant(&self) {
        self.granted.store(true, Ordering::SeqCst);
    }

    fn is_granted(&self) -> bool {
        self.granted.load(Ordering::SeqCst)
    }

    /// Records that a server has reported the value as revoked.
    pub(super) fn revoke(&self) {
        self.revoked.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.revoked.load(Ordering::SeqCst)
    }

    /// Takes a snapshot. Call this before sending a request that may find the value absent.
    pub(super) fn probe(&self, server: usize) -> Probe<'_> {
        Probe {
            value: self,
            server,
            writes: self.with(server, |copy| copy.writes),
        }
    }

    pub(super) fn may_exist(&self, server: usize) -> bool {
        self.with(server, |copy| copy.may_exist())
    }

    /// Returns `true` if we hold the lock under this value, and the value needs to be copied to
    /// the server. An unanswered `SET` is no reason to wait, because it may never arrive.
    pub(super) fn lacks(&self, server: usize) -> bool {
        let is_held = self.is_granted() && !self.closed.load(Ordering::SeqCst);
        is_held && self.with(server, |copy| !copy.is_written())
    }

    /// Returns `true` if no server can have the value.
    fn is_absent(&self) -> bool {
        !self.copies.lock().iter().any(CopyState::may_exist)
    }
}

impl Probe<'_> {
    /// Records that the request didn't find the value.
    pub(super) fn found_nothing(self) {
        self.value
            .with(self.server, |copy| copy.gone = copy.gone.max(self.writes));
    }

    /// Records that the request deleted the value.
    ///
    /// This proves that the first write is gone, even if its reply hadn't arrived when the probe
    /// began. A server that is merely slower than the majority therefore needs no second release.
    pub(super) fn deleted(mut self) {
        self.writes = self.writes.max(1);
        self.found_nothing();
    }
}

impl CopyState {
    /// Returns `true` if the server has granted a `SET` whose value isn't known to be gone.
    fn is_written(&self) -> bool {
        self.writes > self.gone
    }

    /// Returns `true` if the value might be on the server now, or might still be written.
    fn may_exist(&self) -> bool {
        self.unanswered > 0 || self.is_written()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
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
        value.finish_set(0, true);
        value.probe(0).found_nothing();
        assert!(value.is_absent());
    }

    #[test]
    fn a_probe_may_overtake_a_concurrent_set() {
        let value = LockValue::new(String::new(), 5);
        let earlier = value.probe(0);
        assert!(value.begin_set(0));
        let later = value.probe(0);
        value.finish_set(0, true);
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
    fn a_slow_server_needs_only_one_release() {
        let value = LockValue::new(String::new(), 5);
        assert!(value.begin_set(0));
        let release = value.probe(0);
        value.finish_set(0, true);
        release.deleted();
        assert!(value.is_absent());
    }

    #[test]
    fn a_set_stays_unanswered_whatever_happens_to_another_copy() {
        let value = LockValue::new(String::new(), 5);
        assert!(value.begin_set(3) && value.begin_set(3));

        // The release deletes the second copy before that copy's reply is recorded.
        value.probe(3).deleted();
        value.finish_set(3, true);
        value.probe(3).found_nothing();
        assert!(value.may_exist(3), "the first `SET` may still arrive");

        value.finish_set(3, false);
        assert!(value.is_absent());
    }

    /// Two `SET`s and two releases are each sent, run and answered, in a random order.
    #[test]
    fn a_value_is_only_absent_if_no_set_can_bring_it_back() {
        for seed in 0..20_000 {
            let mut order = [0, 0, 0, 1, 1, 1, 2, 2, 2, 3, 3, 3];
            fastrand::Rng::with_seed(seed).shuffle(&mut order);

            let value = LockValue::new(String::new(), 1);
            let (mut is_stored, mut on_their_way) = (false, 0);
            let (mut steps, mut found) = ([0; 4], [false; 4]);
            let mut probes = [None, None, None, None];
            for request in order {
                steps[request] += 1;
                match (request < 2, steps[request]) {
                    (true, 1) => on_their_way += i32::from(value.begin_set(0)),
                    (true, 2) => (is_stored, on_their_way) = (true, on_their_way - 1),
                    (true, _) => value.finish_set(0, true),
                    (false, 1) => probes[request] = Some(value.probe(0)),
                    (false, 2) => found[request] = std::mem::take(&mut is_stored),
                    (false, _) if found[request] => probes[request].take().unwrap().deleted(),
                    (false, _) => probes[request].take().unwrap().found_nothing(),
                }
                let can_exist = is_stored || on_their_way > 0;
                assert!(value.may_exist(0) || !can_exist, "{order:?}");
            }

            value.probe(0).found_nothing();
            assert!(value.is_absent(), "{order:?}");
        }
    }

    #[test]
    fn a_value_is_copied_again_although_its_first_set_may_still_arrive() {
        let value = LockValue::new(String::new(), 5);
        assert!(value.begin_set(0));
        value.grant();

        value.probe(0).found_nothing();
        assert!(value.lacks(0) && value.begin_set(0));
        value.finish_set(0, true);
        assert!(!value.lacks(0));

        value.probe(0).deleted();
        assert!(value.may_exist(0), "the first `SET` may still arrive");
    }

    #[test]
    fn a_probe_that_overtook_a_set_does_not_cause_another_copy() {
        let value = LockValue::new(String::new(), 5);
        value.grant();
        assert!(value.begin_set(0));

        let [answered_first, answered_last] = [value.probe(0), value.probe(0)];
        answered_first.found_nothing();
        value.finish_set(0, true);
        answered_last.found_nothing();
        assert!(!value.lacks(0));
    }

    #[test]
    fn a_new_attempt_closes_the_earlier_ones() {
        let placements = Placements::new(3);
        let (first, _) = placements.begin(&LOCK);
        assert!(first.token == LOCK.token && first.begin_set(2) && !placements.is_settled(&LOCK));

        let (second, earlier) = placements.begin(&LOCK);
        assert!(second.token == format!("{}.2", LOCK.token) && earlier.len() == 1);
        assert!(!first.begin_set(1));

        first.finish_set(2, false);
        assert!(placements.is_settled(&LOCK));
    }

    #[test]
    fn a_value_is_not_used_again_after_its_lock_was_forgotten() {
        let placements = Placements::new(3);
        let mut used = HashSet::new();
        for attempt in 0..4 {
            let (value, _) = placements.begin(&Lock {
                asked_before: attempt > 0,
                ..LOCK
            });
            assert!(used.insert(value.token.clone()), "{}", value.token);
            assert!(placements.is_settled(&LOCK));
        }
    }

    #[test]
    fn an_unknown_lock_may_exist_on_every_server() {
        let placements = Placements::new(3);
        let values = placements.of(&LOCK);
        assert!((0..3).all(|server| values[0].may_exist(server)) && !values[0].may_exist(3));
    }
}
