//! The rules by which callers get a lock, without a clock and without waiting.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use futures_util::task::AtomicWaker;

use crate::FencingToken;
use crate::clock::{Time, unix_micros, wall_time};
use crate::store::{self, Acquired, Grant, Holder, Lock, LockMode, LockStatus, Refusal, Save, StoreError, Waiter};
use crate::stores::wait::pace::waiter_timeout;

/// A caller that tries again after a pause keeps its place in the queue for at most this time.
const LONGEST_RESERVATION: Duration = Duration::from_secs(1);

/// A caller that tries again may be later than it said by this much.
const DELAY: Duration = Duration::from_millis(250);

/// All locks that somebody holds or waits for, and the saved results.
#[derive(Default)]
pub(super) struct Locks {
    by_key: HashMap<String, State>,
    results: HashMap<String, SavedResult>,
    /// How many results there may be before the old ones are removed.
    room: usize,
    last_token: u64,
}

struct SavedResult {
    text: String,
    until: Time,
}

/// Those who can look at a lock now. They are woken after the step, since a waker runs code of the application.
pub(super) type Wakers = Vec<Arc<AtomicWaker>>;

/// Who has to do with one lock, in the order in which they came.
#[derive(Default)]
struct State {
    holders: Vec<Caller>,
    queue: Vec<Caller>,
}

struct Caller {
    token: String,
    owner: String,
    mode: LockMode,
    /// When a holder's lease ends, or a place in the queue.
    until: Time,
    since: SystemTime,
    is_revoked: bool,
    /// Belongs to the waiting future. To drop a waker may drop a whole task, which must not happen in here.
    waker: Weak<AtomicWaker>,
}

impl Locks {
    pub(super) fn acquire(&mut self, locks: &[Lock<'_>], now: Time) -> Acquired {
        if let Some(result) = locks.iter().filter(|lock| lock.idempotent).find_map(|lock| self.result(lock.key, now)) {
            return Acquired::Done(result);
        }
        for (index, lock) in locks.iter().enumerate() {
            let state = self.state(lock.key, now);
            if let Some(refusal) = state.refusal(lock, now) {
                if state.is_shared_by_others(lock.mode) {
                    self.reserve(locks, now);
                }
                for lock in locks {
                    self.forget_unused(lock.key);
                }
                return Acquired::Refused(Refusal { index, ..refusal });
            }
        }
        let mut grant = Grant::default();
        for lock in locks {
            grant.contended |= self.state(lock.key, now).take(lock, now);
        }
        grant.fencing_token = locks.first().and_then(|lock| self.fencing_token(lock));
        Acquired::Granted(grant)
    }

    /// Keeps places in the queues for a caller until its next try. Those who share a lock may come and go without end, and the caller
    /// might never find it free.
    fn reserve(&mut self, locks: &[Lock<'_>], now: Time) {
        for lock in locks {
            let until = lock.next_try.map_or(now, |pause| now.saturating_add(pause.min(LONGEST_RESERVATION) + DELAY));
            keep(&mut self.state(lock.key, now).queue, lock, until, Weak::new());
        }
    }

    /// Grants the lock to a waiting caller if it is next. Otherwise, the caller keeps its place.
    pub(super) fn wait(&mut self, lock: &Lock<'_>, waker: &Arc<AtomicWaker>, now: Time) -> (Acquired, Wakers) {
        if let Some(result) = self.result(lock.key, now).filter(|_| lock.idempotent) {
            return (Acquired::Done(result), self.remove(lock, now));
        }
        let state = self.state(lock.key, now);
        keep(&mut state.queue, lock, now.saturating_add(waiter_timeout(lock)), Arc::downgrade(waker));
        if let Some(refusal) = state.refusal(lock, now) {
            return (Acquired::Refused(refusal), Wakers::new());
        }
        let contended = state.take(lock, now);
        // Readers get the lock together, each woken by the one before.
        let next = state.next();
        (Acquired::Granted(Grant { fencing_token: self.fencing_token(lock), contended }), next)
    }

    /// Says whether the lock was still held.
    pub(super) fn renew(&mut self, lock: &Lock<'_>, now: Time) -> (Result<bool, StoreError>, Wakers) {
        let state = self.state(lock.key, now);
        let is_revoked = state.holders.iter().find(|holder| holder.token == lock.token).map(|holder| holder.is_revoked);
        match is_revoked {
            Some(false) => drop(state.take(lock, now)),
            Some(true) if lock.save.is_none() => return (Err(StoreError::revoked()), Wakers::new()),
            _ => {}
        }
        let (held, wakers) = self.save(lock, is_revoked.is_some(), now);
        self.forget_unused(lock.key);
        (Ok(held), wakers)
    }

    pub(super) fn status(&self, key: &str, now: Time) -> LockStatus {
        let holder = |caller: &Caller| Holder {
            token: Some(caller.token.clone()),
            since: Some(caller.since),
            remaining: Some(caller.until.saturating_since(now)),
            is_revoked: caller.is_revoked,
            ..Holder::new(&caller.owner, caller.mode)
        };
        let mut status = LockStatus::new(key);
        if let Some(State { holders, queue }) = self.by_key.get(key) {
            let waiters = queue.iter().filter(|caller| caller.until > now && caller.waker.strong_count() > 0);
            status.holders.extend(holders.iter().filter(|caller| caller.until > now).map(holder));
            status.waiters.extend(waiters.map(|caller| Waiter::new(&caller.owner, caller.mode)));
        }
        let result = self.results.get(key).filter(|saved| saved.until > now);
        status.result = result.map(|saved| store::SavedResult::lasting(Some(saved.until.saturating_since(now))));
        status
    }

    pub(super) fn keys(&self, prefix: &str) -> Vec<String> {
        self.by_key.keys().filter(|key| key.starts_with(prefix)).cloned().collect()
    }

    pub(super) fn revoke(&mut self, key: &str, now: Time) -> Vec<Holder> {
        self.by_key.get_mut(key).into_iter().flat_map(|state| &mut state.holders).for_each(|one| one.is_revoked = true);
        self.status(key, now).holders
    }

    /// Says whether the lock was still held.
    pub(super) fn release(&mut self, lock: &Lock<'_>, now: Time) -> (bool, Wakers) {
        let held = self.state(lock.key, now).is_held_by(lock.token);
        let (held, mut wakers) = self.save(lock, held, now);
        wakers.extend(self.remove(lock, now));
        (held, wakers)
    }

    pub(super) fn fencing_token_if_held(&mut self, lock: &Lock<'_>, now: Time) -> Option<FencingToken> {
        let held = self.state(lock.key, now).is_held_by(lock.token);
        self.forget_unused(lock.key);
        self.fencing_token(&Lock { fenced: held, ..*lock })
    }

    /// Removes a caller from the holders and from the queue.
    fn remove(&mut self, lock: &Lock<'_>, now: Time) -> Wakers {
        let state = self.state(lock.key, now);
        state.holders.retain(|holder| holder.token != lock.token);
        state.queue.retain(|waiting| waiting.token != lock.token);
        let next = state.next();
        self.forget_unused(lock.key);
        next
    }

    /// Saves the result of a call, if there is one and the lock is `held`. Says whether the lock is held, or was when the result was saved.
    fn save(&mut self, lock: &Lock<'_>, held: bool, now: Time) -> (bool, Wakers) {
        let Some(Save { result, keep, late }) = lock.save else { return (held, Wakers::new()) };
        let saved = self.result(lock.key, now);
        let is_free = saved.is_none() && self.by_key.get(lock.key).is_none_or(|state| state.holders.is_empty());
        if !(held || late && is_free) {
            return (saved.as_deref() == Some(result), Wakers::new());
        }
        if self.results.len() >= self.room {
            self.results.retain(|_, saved| saved.until > now);
            self.room = 2 * self.results.len() + 64;
        }
        let saved = SavedResult { text: result.to_owned(), until: now.saturating_add(keep) };
        self.results.insert(lock.key.to_owned(), saved);
        let queue = &self.state(lock.key, now).queue;
        (true, queue.iter().filter_map(|waiting| waiting.waker.upgrade()).collect())
    }

    pub(super) fn result(&self, key: &str, now: Time) -> Option<String> {
        self.results.get(key).filter(|saved| saved.until > now).map(|saved| saved.text.clone())
    }

    /// Removes a saved result, and says whether there was one.
    pub(super) fn forget(&mut self, key: &str, now: Time) -> bool {
        self.results.remove(key).is_some_and(|saved| saved.until > now)
    }

    /// The state of a lock, without those whose time is over.
    fn state(&mut self, key: &str, now: Time) -> &mut State {
        let state = self.by_key.entry(key.to_owned()).or_default();
        state.holders.retain(|holder| holder.until > now);
        state.queue.retain(|waiting| waiting.until > now);
        state
    }

    /// The tokens of those who hold a lock.
    #[cfg(any(test, feature = "test-util"))]
    pub(super) fn holders(&mut self, key: &str, now: Time) -> Vec<String> {
        let holders = self.state(key, now).holders.iter().map(|holder| holder.token.clone()).collect();
        self.forget_unused(key);
        holders
    }

    fn forget_unused(&mut self, key: &str) {
        if self.by_key.get(key).is_some_and(|state| state.holders.is_empty() && state.queue.is_empty()) {
            self.by_key.remove(key);
        }
    }

    /// The clock makes tokens rise from one process to the next, as on a server: a database may have seen the last one.
    fn fencing_token(&mut self, lock: &Lock<'_>) -> Option<FencingToken> {
        if !lock.fenced {
            return None;
        }
        self.last_token = unix_micros().max(self.last_token + FencingToken::STEP);
        FencingToken::new(self.last_token)
    }
}

impl State {
    fn is_held_by(&self, token: &str) -> bool {
        self.holders.iter().any(|holder| holder.token == token)
    }

    fn is_shared_by_others(&self, mode: LockMode) -> bool {
        self.holders.iter().any(|holder| holder.mode.is_shared() && !holder.mode.is_like(mode))
    }

    /// Who keeps a caller from the lock: its holders, or the first in the queue.
    fn refusal(&self, lock: &Lock<'_>, now: Time) -> Option<Refusal> {
        if self.is_held_by(lock.token) {
            return None;
        }
        let modes = self.holders.iter().map(|holder| holder.mode);
        let alike = modes.clone().all(|mode| mode.is_like(lock.mode));
        let most = modes.map(LockMode::most_holders).fold(lock.mode.most_holders(), usize::min);
        if alike && self.holders.len() < most {
            let first = self.queue.first().filter(|first| first.token != lock.token)?;
            return Some(Refusal::by(
                format!("{}, which waits for it", first.owner),
                first.until.saturating_since(now),
            ));
        }
        // One permit is enough for the next caller. A writer needs all readers to leave.
        let by_end = |holder: &&Caller| holder.until;
        let holders = self.holders.iter();
        let holder = if alike { holders.min_by_key(by_end) } else { holders.max_by_key(by_end) }?;
        Some(Refusal::by_several(&holder.owner, self.holders.len() - 1, holder.until.saturating_since(now)))
    }

    /// Makes a caller a holder, and says whether others wait.
    fn take(&mut self, lock: &Lock<'_>, now: Time) -> bool {
        self.queue.retain(|waiting| waiting.token != lock.token);
        keep(&mut self.holders, lock, now.saturating_add(lock.ttl), Weak::new());
        !self.queue.is_empty()
    }

    /// The first in the queue, who may get the lock now.
    fn next(&self) -> Wakers {
        self.queue.first().and_then(|first| first.waker.upgrade()).into_iter().collect()
    }
}

/// Adds a caller, or gives a known one more time in its place.
fn keep(callers: &mut Vec<Caller>, lock: &Lock<'_>, until: Time, waker: Weak<AtomicWaker>) {
    let (token, owner) = (lock.token.to_owned(), lock.owner.to_owned());
    let caller = Caller { token, owner, mode: lock.mode, until, since: wall_time(), is_revoked: false, waker };
    match callers.iter_mut().find(|known| known.token == lock.token) {
        Some(known) => *known = Caller { since: known.since, is_revoked: known.is_revoked, ..caller },
        None => callers.push(caller),
    }
}
