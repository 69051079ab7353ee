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
    notes: ExpiringMap<Placement>,
    servers: usize,
}

/// The attempts for one lock.
#[derive(Default)]
struct Placement {
    attempts: Vec<Arc<Attempt>>,
    /// How many attempts there were.
    count: u32,
}

/// An attempt to acquire a lock: its value, and where that may stand.
///
/// Only one request at a time sets the value on a server, unless it is repeated because its
/// connection was closed. And none does once the value is being taken back. So when it was deleted
/// on a server, nothing can set it there again.
#[derive(Default)]
pub(super) struct Attempt {
    /// The token in the value: that of the lock, with a number behind it from the second attempt
    /// on.
    pub(super) token: String,
    pub(super) asked_at: u64,
    /// Whether a server has said so.
    revoked: AtomicBool,
    /// One for each server.
    votes: Mutex<Vec<Vote>>,
    /// Whether nobody may set the value any more.
    closed: AtomicBool,
    /// Whether the attempt has brought the lock.
    granted: AtomicBool,
}

/// What is known about a value on one server.
#[derive(Clone, Default)]
struct Vote {
    /// The value is there, or may get there.
    stands: bool,
    /// The request to set it has had no answer.
    awaited: bool,
    /// Two requests were sent, because the connection of the first was closed. One of them had no
    /// answer.
    doubtful: bool,
    /// How often the value was sent.
    sets: u64,
}

/// A request that looks for a value. It may overtake any request to set the value that is in flight
/// at the same time.
pub(super) struct Probe<'a> {
    attempt: &'a Attempt,
    server: usize,
    /// [`Vote::sets`] when the probe began, unless a request was in flight then.
    sets: Option<u64>,
}

impl Placements {
    pub(super) fn new(servers: usize) -> Placements {
        Placements {
            notes: ExpiringMap::new(),
            servers,
        }
    }

    /// Begins an attempt. Returns it with the earlier attempts, whose values may still stand
    /// somewhere.
    pub(super) fn begin(&self, lock: &Lock<'_>) -> (Arc<Attempt>, Vec<Arc<Attempt>>) {
        self.notes.change(lock, |placement| {
            let placement = placement.get_or_insert_default();
            for attempt in &placement.attempts {
                attempt.close();
            }
            placement.attempts.retain(|attempt| !attempt.is_free());
            let earlier = placement.attempts.clone();
            placement.count += 1;
            let token = match placement.count {
                1 => lock.token.to_owned(),
                number => format!("{}.{number}", lock.token),
            };
            let attempt = Arc::new(Attempt::new(token, self.servers));
            placement.attempts.push(attempt.clone());
            (attempt, earlier)
        })
    }

    /// All attempts for a lock. If none is known, there is one whose value may stand on all
    /// servers: the lock may be another store's.
    pub(super) fn of(&self, lock: &Lock<'_>) -> Vec<Arc<Attempt>> {
        self.notes.change(lock, |placement| {
            let unknown = || {
                let attempt = Attempt::new(lock.token.to_owned(), self.servers);
                for vote in &mut *attempt.votes.lock() {
                    vote.stands = true;
                }
                attempt.succeeds();
                Placement {
                    attempts: vec![Arc::new(attempt)],
                    count: 1,
                }
            };
            placement.get_or_insert_with(unknown).attempts.clone()
        })
    }

    /// Ends all attempts for a lock. Returns those whose values may still stand somewhere.
    pub(super) fn close(&self, lock: &Lock<'_>) -> Vec<Arc<Attempt>> {
        let mut attempts = self.of(lock);
        for attempt in &attempts {
            attempt.close();
        }
        attempts.retain(|attempt| !attempt.is_free());
        attempts
    }

    /// The attempts by which a lock may be held. These are two while a lock that is held is
    /// acquired again.
    pub(super) fn holding(&self, lock: &Lock<'_>) -> Vec<Arc<Attempt>> {
        let mut attempts = self.of(lock);
        let last = attempts.last().cloned();
        attempts.retain(|attempt| {
            attempt.granted.load(Ordering::SeqCst)
                || last.as_ref().is_some_and(|last| Arc::ptr_eq(attempt, last))
        });
        attempts
    }

    /// Whether no value of a lock is left anywhere. Then the lock is forgotten.
    pub(super) fn is_settled(&self, lock: &Lock<'_>) -> bool {
        self.notes.change(lock, |placement| {
            if let Some(Placement { attempts, .. }) = placement
                && attempts.iter().all(|attempt| attempt.is_free())
            {
                *placement = None;
            }
            placement.is_none()
        })
    }
}

impl Attempt {
    fn new(token: String, servers: usize) -> Attempt {
        Attempt {
            token,
            asked_at: unix_millis(),
            votes: Mutex::new(vec![Vote::default(); servers]),
            ..Attempt::default()
        }
    }

    fn with<T: Default>(&self, server: usize, change: impl FnOnce(&mut Vote) -> T) -> T {
        self.votes
            .lock()
            .get_mut(server)
            .map(change)
            .unwrap_or_default()
    }

    /// Notes that a request to set the value is about to be sent. Not if the value is being taken
    /// back: whoever does that closes the attempt before looking where the value may stand. So
    /// either this server is seen then, or the request isn't sent.
    #[must_use = "nothing may be sent if this says no"]
    pub(super) fn asks(&self, server: usize) -> bool {
        self.with(server, |vote| {
            let open = !self.closed.load(Ordering::SeqCst);
            if open {
                vote.stands = true;
                vote.awaited = true;
                vote.sets += 1;
            }
            open
        })
    }

    /// Notes that the request is about to be sent once more. Not if the value is being taken back.
    #[must_use = "nothing may be sent if this says no"]
    pub(super) fn asks_again(&self, server: usize) -> bool {
        self.with(server, |vote| {
            vote.doubtful = !self.closed.load(Ordering::SeqCst);
            vote.doubtful
        })
    }

    /// From now on, nobody begins to set the value anywhere.
    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
    }

    /// The attempt has brought the lock.
    pub(super) fn succeeds(&self) {
        self.granted.store(true, Ordering::SeqCst);
    }

    pub(super) fn was_revoked(&self) {
        self.revoked.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.revoked.load(Ordering::SeqCst)
    }

    /// The server has set the value.
    pub(super) fn was_set(&self, server: usize) {
        self.with(server, |vote| vote.awaited &= vote.doubtful);
    }

    /// The value doesn't stand on the server, and nothing will set it there. If two requests were
    /// sent, this is certain of one of them.
    pub(super) fn free(&self, server: usize) {
        self.with(server, Vote::free);
    }

    /// Call this before sending a request that may find the value absent.
    pub(super) fn probe(&self, server: usize) -> Probe<'_> {
        Probe {
            attempt: self,
            server,
            sets: self.with(server, |vote| (!vote.awaited).then_some(vote.sets)),
        }
    }

    pub(super) fn may_stand(&self, server: usize) -> bool {
        self.with(server, |vote| vote.stands)
    }

    /// Whether the lock is held by this attempt, and certainly doesn't stand on the server.
    pub(super) fn lacks(&self, server: usize) -> bool {
        let is_held = self.granted.load(Ordering::SeqCst) && !self.closed.load(Ordering::SeqCst);
        is_held && !self.may_stand(server)
    }

    fn is_free(&self) -> bool {
        !self.votes.lock().iter().any(|vote| vote.stands)
    }
}

impl Probe<'_> {
    pub(super) fn found_nothing(self) {
        self.attempt.with(self.server, |vote| {
            if self.sets == Some(vote.sets) {
                vote.free();
            }
        });
    }
}

impl Vote {
    fn free(&mut self) {
        if !std::mem::take(&mut self.doubtful) {
            self.stands = false;
            self.awaited = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Attempt, Placements};
    use crate::store::Lock;

    const LOCK: Lock<'_> = Lock::new(
        "k",
        "0f8fad5b-d9cb-469f-a165-70867728950e",
        Duration::from_secs(1),
    );

    #[test]
    fn nothing_is_set_once_it_is_taken_back() {
        let attempt = Attempt::new(String::new(), 5);
        assert!(attempt.asks(0));
        attempt.close();
        assert!(!attempt.asks(1) && !attempt.asks_again(0));
        assert!(attempt.may_stand(0) && !attempt.may_stand(1));
        attempt.probe(0).found_nothing();
        assert!(attempt.may_stand(0), "its request may still come");
        attempt.was_set(0);
        attempt.probe(0).found_nothing();
        assert!(attempt.is_free());
    }

    #[test]
    fn a_probe_may_overtake_a_concurrent_set() {
        let attempt = Attempt::new(String::new(), 5);
        let earlier = attempt.probe(0);
        assert!(attempt.asks(0));
        let later = attempt.probe(0);
        attempt.was_set(0);
        earlier.found_nothing();
        later.found_nothing();
        assert!(attempt.may_stand(0));
        let last = attempt.probe(0);
        assert!(attempt.asks(1));
        last.found_nothing();
        assert!(
            !attempt.may_stand(0),
            "a request to another server doesn't count"
        );
    }

    #[test]
    fn of_two_requests_one_may_come_after_the_other() {
        let attempt = Attempt::new(String::new(), 5);
        assert!(attempt.asks(3) && attempt.asks_again(3));
        attempt.was_set(3);
        attempt.free(3);
        attempt.probe(3).found_nothing();
        assert!(
            attempt.may_stand(3),
            "one of them was freed, and the other may come"
        );
        attempt.free(3);
        assert!(attempt.is_free());
    }

    #[test]
    fn each_attempt_has_a_value_of_its_own_until_nothing_is_left() {
        let placements = Placements::new(3);
        let (first, _) = placements.begin(&LOCK);
        assert!(first.token == LOCK.token && first.asks(2) && !placements.is_settled(&LOCK));
        let (second, earlier) = placements.begin(&LOCK);
        assert!(second.token == format!("{}.2", LOCK.token) && earlier.len() == 1);
        assert!(!first.asks(1), "an earlier attempt sets nothing any more");
        first.free(2);
        assert!(placements.is_settled(&LOCK) && placements.begin(&LOCK).0.token == LOCK.token);
    }

    #[test]
    fn a_lock_that_is_unknown_may_stand_everywhere() {
        let placements = Placements::new(3);
        let attempts = placements.of(&LOCK);
        assert!((0..3).all(|server| attempts[0].may_stand(server)) && !attempts[0].may_stand(3));
    }
}
