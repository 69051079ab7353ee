//! Where the values of a lock may stand.
//!
//! Each attempt to acquire a lock has a value of its own. An attempt that failed is taken back
//! while the next one goes on, and a release that arrives late must not free what the next one has
//! set.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::clock::unix_millis;
use crate::store::Lock;
use crate::stores::expiring_map::ExpiringMap;
use crate::sync::Mutex;

/// The locks of which values may stand on some server.
pub(super) struct Placements {
    locks: ExpiringMap<Placement>,
    servers: usize,
}

/// The attempts for one lock.
#[derive(Default)]
struct Placement {
    values: Vec<Arc<LockValue>>,
    /// How many attempts there were.
    count: u32,
}

/// An attempt to acquire a lock: its value, and where that may stand.
///
/// Only one request at a time sets the value on a server, unless it is repeated because its
/// connection was closed. And none does once the value is being taken back. So when it was deleted
/// on a server, nothing can set it there again.
#[derive(Default)]
pub(super) struct LockValue {
    /// The token in the value: that of the lock, with a number behind it from the second attempt
    /// on.
    pub(super) token: String,
    pub(super) asked_at: u64,
    /// Whether a server has said so.
    revoked: AtomicBool,
    /// One for each server.
    copies: Mutex<Vec<CopyState>>,
    /// Whether nobody may set the value any more.
    closed: AtomicBool,
    /// Whether the attempt has brought the lock.
    granted: AtomicBool,
}

/// What is known about a value on one server.
#[derive(Clone, Default)]
struct CopyState {
    /// The value is there, or may get there.
    may_exist: bool,
    /// The request to set it has had no answer.
    in_flight: bool,
    /// Two requests were sent, because the connection of the first was closed. One of them had no
    /// answer.
    resent: bool,
    /// How often the value was sent.
    sets: u64,
}

/// A request that looks for a value. It may overtake any request to set the value that is in flight
/// at the same time.
pub(super) struct Probe<'a> {
    value: &'a LockValue,
    server: usize,
    /// [`Vote::sets`] when the probe began, unless a request was in flight then.
    sets: Option<u64>,
}

impl Placements {
    pub(super) fn new(servers: usize) -> Placements {
        Placements {
            locks: ExpiringMap::new(),
            servers,
        }
    }

    /// Begins an attempt. Returns it with the earlier attempts, whose values may still stand
    /// somewhere.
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

    /// All attempts for a lock. If none is known, there is one whose value may stand on all
    /// servers: the lock may be another store's.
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

    /// Ends all attempts for a lock. Returns those whose values may still stand somewhere.
    pub(super) fn close(&self, lock: &Lock<'_>) -> Vec<Arc<LockValue>> {
        let mut values = self.of(lock);
        for value in &values {
            value.close();
        }
        values.retain(|value| !value.is_absent());
        values
    }

    /// The attempts by which a lock may be held. These are two while a lock that is held is
    /// acquired again.
    pub(super) fn holding(&self, lock: &Lock<'_>) -> Vec<Arc<LockValue>> {
        let mut values = self.of(lock);
        let last = values.last().cloned();
        values.retain(|value| {
            value.granted.load(Ordering::SeqCst)
                || last.as_ref().is_some_and(|last| Arc::ptr_eq(value, last))
        });
        values
    }

    /// Whether no value of a lock is left anywhere. Then the lock is forgotten.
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

    fn with<T: Default>(&self, server: usize, change: impl FnOnce(&mut CopyState) -> T) -> T {
        self.copies
            .lock()
            .get_mut(server)
            .map(change)
            .unwrap_or_default()
    }

    /// Notes that a request to set the value is about to be sent. Not if the value is being taken
    /// back: whoever does that closes the attempt before looking where the value may stand. So
    /// either this server is seen then, or the request isn't sent.
    #[must_use = "nothing may be sent if this says no"]
    pub(super) fn begin_set(&self, server: usize) -> bool {
        self.with(server, |copy| {
            let open = !self.closed.load(Ordering::SeqCst);
            if open {
                copy.may_exist = true;
                copy.in_flight = true;
                copy.sets += 1;
            }
            open
        })
    }

    /// Notes that the request is about to be sent once more. Not if the value is being taken back.
    #[must_use = "nothing may be sent if this says no"]
    pub(super) fn begin_resend(&self, server: usize) -> bool {
        self.with(server, |copy| {
            copy.resent = !self.closed.load(Ordering::SeqCst);
            copy.resent
        })
    }

    /// From now on, nobody begins to set the value anywhere.
    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
    }

    /// The attempt has brought the lock.
    pub(super) fn grant(&self) {
        self.granted.store(true, Ordering::SeqCst);
    }

    pub(super) fn revoke(&self) {
        self.revoked.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.revoked.load(Ordering::SeqCst)
    }

    /// The server has set the value.
    pub(super) fn was_set(&self, server: usize) {
        self.with(server, |copy| copy.in_flight &= copy.resent);
    }

    /// The value doesn't stand on the server, and nothing will set it there. If two requests were
    /// sent, this is certain of one of them.
    pub(super) fn mark_absent(&self, server: usize) {
        self.with(server, CopyState::mark_absent);
    }

    /// Call this before sending a request that may find the value absent.
    pub(super) fn probe(&self, server: usize) -> Probe<'_> {
        Probe {
            value: self,
            server,
            sets: self.with(server, |copy| (!copy.in_flight).then_some(copy.sets)),
        }
    }

    pub(super) fn may_exist(&self, server: usize) -> bool {
        self.with(server, |copy| copy.may_exist)
    }

    /// Whether the lock is held by this attempt, and certainly doesn't stand on the server.
    pub(super) fn lacks(&self, server: usize) -> bool {
        let is_held = self.granted.load(Ordering::SeqCst) && !self.closed.load(Ordering::SeqCst);
        is_held && !self.may_exist(server)
    }

    fn is_absent(&self) -> bool {
        !self.copies.lock().iter().any(|copy| copy.may_exist)
    }
}

impl Probe<'_> {
    pub(super) fn found_nothing(self) {
        self.value.with(self.server, |copy| {
            if self.sets == Some(copy.sets) {
                copy.mark_absent();
            }
        });
    }
}

impl CopyState {
    fn mark_absent(&mut self) {
        if !std::mem::take(&mut self.resent) {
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
    fn nothing_is_set_once_it_is_taken_back() {
        let value = LockValue::new(String::new(), 5);
        assert!(value.begin_set(0));
        value.close();
        assert!(!value.begin_set(1) && !value.begin_resend(0));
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
    fn of_two_requests_one_may_come_after_the_other() {
        let value = LockValue::new(String::new(), 5);
        assert!(value.begin_set(3) && value.begin_resend(3));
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
    fn each_attempt_has_a_value_of_its_own_until_nothing_is_left() {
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
    fn a_lock_that_is_unknown_may_stand_everywhere() {
        let placements = Placements::new(3);
        let values = placements.of(&LOCK);
        assert!((0..3).all(|server| values[0].may_exist(server)) && !values[0].may_exist(3));
    }
}
