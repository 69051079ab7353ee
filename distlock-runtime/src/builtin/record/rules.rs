//! The lock algorithm, implemented as pure functions on a key's [`Record`].
//!
//! The caller passes in the current time, and uses a mutex or compare-and-swap to make each call
//! atomic.
//!
//! A record contains the holders, a FIFO queue, the saved result and the last fencing token.
//! Holders, queue entries and the result each have an expiry time. [`Record::prune`] runs before
//! every rule, so nothing needs to be cleaned up after a process crashes.
//!
//! An acquisition goes through these checks in order:
//!
//! 1. If the call is idempotent and there is a saved result, the call receives that result.
//! 2. If the token already holds the lock, the lock is granted again. This makes retries safe.
//! 3. If the current holders leave no room for the caller's mode, the caller is refused.
//! 4. If the caller would share the lock but the key is reserved for another mode, it is refused.
//! 5. If another waiter is next in the queue, the caller is refused.
//! 6. Otherwise, the lock is granted.
//!
//! A caller that retries instead of queueing could starve, for example a writer behind overlapping
//! readers. To prevent this, the caller leaves a *reservation*. Until its next attempt, the
//! reservation blocks new callers that would share the lock in a different mode. A *cooldown*
//! follows, during which the key can't be reserved, so that the blocked callers don't starve
//! either.
//!
//! # Invariants
//!
//! - All holders have compatible modes, and the number of holders never exceeds any holder's permit
//!   limit.
//! - A revoked holder keeps its place until it releases the lock or its lease expires, but its
//!   renewals fail.
//! - Only a holder can save a result. There are two exceptions, both of which require that the key
//!   has no holder: saving a late result when the key has no result yet, and replacing the result
//!   by compare-and-swap. A renewal never replaces a result with a different one.
//! - Each fencing token exceeds the previous one by at least [`FencingToken::STEP`], and is never
//!   less than the current time.

use std::sync::Arc;
use std::time::Duration;

use crate::FencingToken;
use crate::base::clock::{Time, from_unix_millis};
use crate::builtin::wait::pace::waiter_timeout;
use crate::store::{
    Acquired, Grant, Holder, Lock, LockMode, LockStatus, RESERVATION_SLACK, Refusal, Renewed,
    Replacement, Save, SavedResult, StoreError, Waiter, key_is_busy,
};

/// The token of the cooldown entry, which stays in the queue longer than its reservation. Nobody
/// can reserve the key while this entry exists, so the callers that the reservation blocked can
/// acquire the lock.
const COOLDOWN: &str = "cooldown";

/// The token of a dummy queue entry that stores, in `since`, when the record was last written.
const WRITTEN: &str = "written";

/// A record's times are corrected only if the clock has moved back by more than this. A backend may
/// estimate the current time, so a smaller difference could just be an inaccurate estimate.
const MIN_CLOCK_STEP_MILLIS: u64 = 1_000;

/// The current time, according to both the store's expiry clock and the wall clock.
#[derive(Clone, Copy)]
pub(crate) struct Now {
    /// The clock by which leases and results expire.
    pub(crate) time: Time,
    /// The wall clock. A fencing token is never less than this value, so tokens keep increasing
    /// even after a record is deleted.
    pub(crate) unix_micros: u64,
}

/// The whole state of one key. Both lists are in order of arrival.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) holders: Vec<Caller>,
    /// The waiters, and the entries with [`CallerRole::Reserves`].
    pub(crate) queue: Vec<Caller>,
    pub(crate) result: Option<Saved>,
    /// The last fencing token issued, or 0.
    pub(crate) last_token: u64,
}

/// A holder, or an entry of the queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) role: CallerRole,
    pub(crate) mode: LockMode,
    /// The expiry of a holder's lease, or of a queue entry.
    pub(crate) until: Time,
    /// The time at which the entry was added, in milliseconds since 1970.
    pub(crate) since: u64,
    pub(crate) token: String,
    pub(crate) owner: String,
}

/// Whether a caller holds the lock, waits for it or has reserved it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallerRole {
    Holds,
    /// Holds the lock, but can't renew it.
    Revoked,
    Waits,
    /// Reserves the lock for any caller in this mode. A reservation has no owner and is never
    /// renewed. The [`COOLDOWN`] and [`WRITTEN`] entries also use this role.
    Reserves,
}

/// The saved result of an idempotent call, and its expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Saved {
    pub(crate) text: Arc<str>,
    pub(crate) until: Time,
}

/// Acquires all locks or none, without queueing. `records[i]` is the record of `locks[i]`.
pub(crate) fn acquire(records: &mut [Record], locks: &[Lock<'_>], now: Now) -> Acquired {
    let pairs = || records.iter().zip(locks);
    if let Some(done) = pairs().find_map(|(record, lock)| record.replay(lock)) {
        return done;
    }

    let refusal = pairs().enumerate().find_map(|(index, (record, lock))| {
        Some(Refusal {
            index,
            ..record.refusal(lock, now)?
        })
    });
    let Some(refusal) = refusal else {
        return grant(records, locks, now);
    };

    for (record, lock) in records.iter_mut().zip(locks) {
        record.reserve(lock, now);
    }
    Acquired::Refused(refusal)
}

/// Adds the caller as a holder of every lock. [`Record::refusal`] must have returned `None` for
/// each of them.
fn grant(records: &mut [Record], locks: &[Lock<'_>], now: Now) -> Acquired {
    let mut grant = Grant::default();
    for (record, lock) in records.iter_mut().zip(locks) {
        // Remove the caller's queue entry, and any reservation that was made for its kind of mode.
        record.queue.retain(|entry| {
            entry.token != lock.token && !(entry.reserves() && entry.mode.is_like(lock.mode))
        });
        upsert(&mut record.holders, CallerRole::Holds, lock, lock.ttl, now);
        grant.contended |= record.waiters().next().is_some();
    }

    if locks.iter().any(|lock| lock.fenced) {
        grant.fencing_token = issue_token(records, now);
    }

    Acquired::Granted(grant)
}

/// Issues one fencing token for all records, above the last token of each.
fn issue_token(records: &mut [Record], now: Now) -> Option<FencingToken> {
    let token = records
        .iter()
        .map(|record| record.last_token.saturating_add(FencingToken::STEP))
        .max()?
        .max(now.unix_micros);

    for record in records {
        record.last_token = token;
    }
    FencingToken::new(token)
}

impl Caller {
    /// Returns whether this entry is a reservation, as opposed to a waiter or a cooldown.
    fn reserves(&self) -> bool {
        self.role == CallerRole::Reserves && self.token != COOLDOWN
    }
}

impl Record {
    /// Removes the expired holders, queue entries and result. Every step calls this before applying
    /// its rule.
    pub(crate) fn prune(&mut self, now: Now) {
        self.holders.retain(|holder| holder.until > now.time);
        self.queue.retain(|entry| entry.until > now.time);
        if self
            .result
            .as_ref()
            .is_some_and(|saved| saved.until <= now.time)
        {
            self.result = None;
        }
    }

    /// Stores the time of this write for [`rewind`](Self::rewind). The time is stored as an expired
    /// reservation, which every version of distlock ignores.
    pub(crate) fn stamp_write(&mut self, now: Now) {
        if !self.holders.is_empty() || !self.queue.is_empty() {
            // The entry expires at time 0, and its `since` is now.
            let lock = Lock {
                owner: "-",
                ..Lock::new("", WRITTEN, Duration::ZERO)
            };
            let epoch = Now {
                time: Time::default(),
                ..now
            };
            upsert(
                &mut self.queue,
                CallerRole::Reserves,
                &lock,
                Duration::ZERO,
                epoch,
            );
        }
    }

    /// Corrects the record if the clock was set back since the last write. Returns whether the
    /// record has changed.
    ///
    /// Each holder and queue entry is left with the time that it had remaining at the last write. A
    /// result's expiry time doesn't change, because the clock may be set forward again.
    ///
    /// Records written by older versions of distlock don't include the time of the write. If
    /// `trusts_since` is set, each caller's arrival time is used instead.
    pub(crate) fn rewind(&mut self, trusts_since: bool, now: Now) -> bool {
        let written = self
            .queue
            .iter()
            .find(|entry| entry.token == WRITTEN)
            .map(|entry| entry.since);

        let mut has_changed = false;
        for caller in self.holders.iter_mut().chain(&mut self.queue) {
            let written = written
                .max(trusts_since.then_some(caller.since))
                .unwrap_or_default();
            let step = written.saturating_sub(now.unix_micros / 1_000);
            let until = caller.until.saturating_sub(Duration::from_millis(step));
            if step > MIN_CLOCK_STEP_MILLIS && until > now.time {
                caller.until = until;
                caller.since = caller.since.saturating_sub(step);
                has_changed = true;
            }
        }

        has_changed
    }

    /// Returns the time at which everything in the record has expired, except for the fencing
    /// token.
    pub(crate) fn end(&self) -> Time {
        let callers = self
            .holders
            .iter()
            .chain(&self.queue)
            .map(|caller| caller.until);
        callers
            .chain(self.result.as_ref().map(|saved| saved.until))
            .max()
            .unwrap_or_default()
    }

    /// Enqueues a waiter or refreshes its entry, and grants the lock if the waiter is next.
    ///
    /// An entry that was refreshed less than `slack` ago is left unchanged, so that most polls
    /// don't cause a write.
    pub(crate) fn wait(&mut self, lock: &Lock<'_>, slack: Duration, now: Now) -> Acquired {
        if let Some(done) = self.replay(lock) {
            self.remove(lock);
            return done;
        }

        self.keep_waiting(lock, waiter_timeout(lock), slack, now);
        match self.refusal(lock, now) {
            Some(refusal) => Acquired::Refused(refusal),
            None => grant(std::slice::from_mut(self), &[*lock], now),
        }
    }

    /// Extends a waiter's entry to `time` from now, and returns who still blocks the waiter. Never
    /// adds an entry or grants the lock.
    ///
    /// Returns `None` if the waiter needs to call [`wait`](Self::wait), because its entry is gone,
    /// it can now acquire the lock, or a saved result is available.
    pub(crate) fn heartbeat(
        &mut self,
        lock: &Lock<'_>,
        time: Duration,
        slack: Duration,
        now: Now,
    ) -> Option<Refusal> {
        self.queue.iter().find(|entry| entry.token == lock.token)?;
        self.keep_waiting(lock, time, slack, now);

        let refusal = self.refusal(lock, now)?;
        if lock.idempotent && self.result.is_some() {
            return None;
        }

        Some(refusal)
    }

    /// Adds or extends a waiter's entry, unless the entry was refreshed less than `slack` ago.
    fn keep_waiting(&mut self, lock: &Lock<'_>, time: Duration, slack: Duration, now: Now) {
        let fresh = now.time.saturating_add(time).saturating_sub(slack);
        if !self.queue.iter().any(|own| {
            own.token == lock.token && own.role == CallerRole::Waits && own.until > fresh
        }) {
            upsert(&mut self.queue, CallerRole::Waits, lock, time, now);
        }
    }

    /// Extends a holder's lease, and saves the lock's result unless the key has a different one.
    pub(crate) fn renew(&mut self, lock: &Lock<'_>, now: Now) -> Result<Renewed, StoreError> {
        match self.holder(lock).map(|holder| holder.role) {
            Some(CallerRole::Holds) => {
                upsert(&mut self.holders, CallerRole::Holds, lock, lock.ttl, now);
            }
            // A revoked holder can't extend its lease, but can still save its result.
            Some(_) if lock.save.is_none() => return Err(StoreError::revoked()),
            _ => {}
        }

        // Nested calls share a token, so a delayed save could overwrite a later call's result.
        if let (Some(_), Some(save), Some(saved)) = (self.holder(lock), lock.save, &self.result)
            && *saved.text != *save.result
        {
            return Ok(Renewed::Extended);
        }

        Ok(if self.save(lock, now) {
            Renewed::Extended
        } else {
            Renewed::Lost
        })
    }

    /// Saves the lock's result if it has one, and removes the caller as holder and as waiter.
    /// Returns whether the lock was still held, as [`save`](Self::save) does.
    pub(crate) fn release(&mut self, lock: &Lock<'_>, now: Now) -> bool {
        let held = self.save(lock, now);
        self.remove(lock);
        held
    }

    /// Gives an exclusive lock from the token `from` to the caller. Returns whether the caller now
    /// holds it.
    pub(crate) fn transfer(&mut self, from: &str, lock: &Lock<'_>, now: Now) -> bool {
        let is_held = self.holders.iter().any(|holder| {
            (holder.role, holder.mode) == (CallerRole::Holds, LockMode::Exclusive)
                && [from, lock.token].contains(&holder.token.as_str())
        });
        if !is_held {
            return false;
        }

        // A repeated transfer, such as an extension, never shortens the lease.
        let left = |holder: &Caller| holder.until.saturating_since(now.time);
        let ttl = lock.ttl.max(self.holder(lock).map_or_default(left));
        self.holders.clear();
        upsert(&mut self.holders, CallerRole::Holds, lock, ttl, now);

        // A backend writes a new fencing token durably, so a crash can't bring the old holder back.
        issue_token(std::slice::from_mut(self), now);
        true
    }

    /// Issues a new fencing token to a holder. Returns `None` to any other caller.
    pub(crate) fn fencing_token(&mut self, lock: &Lock<'_>, now: Now) -> Option<FencingToken> {
        self.holder(lock)?;
        issue_token(std::slice::from_mut(self), now)
    }

    /// Replaces or deletes the result if it is the expected one. Returns the result that was found.
    pub(crate) fn replace_result(
        &mut self,
        replacement: Replacement<'_>,
        now: Now,
    ) -> Result<Option<String>, StoreError> {
        let found = self.result();
        if found.as_deref() != replacement.old {
            return Ok(found);
        }

        if !self.holders.is_empty() {
            return Err(key_is_busy());
        }

        self.result = replacement.new_result().map(|save| Saved {
            text: save.result.into(),
            until: now.time.saturating_add(save.keep),
        });
        Ok(found)
    }

    /// Deletes the result if it is the one that `lock` refers to. Returns whether it was deleted.
    pub(crate) fn forget(&mut self, lock: &Lock<'_>) -> bool {
        let is_meant = |saved: &mut Saved| lock.may_forget(&saved.text);
        self.result.take_if(is_meant).is_some()
    }

    pub(crate) fn result(&self) -> Option<String> {
        self.result.as_ref().map(|saved| saved.text.to_string())
    }

    /// Marks the holder with `token` as revoked, and returns it.
    pub(crate) fn revoke(&mut self, token: &str, now: Now) -> Vec<Holder> {
        for holder in &mut self.holders {
            if holder.token == token {
                holder.role = CallerRole::Revoked;
            }
        }

        let mut holders = self.status("", now).holders;
        holders.retain(|holder| holder.has_token(token));
        holders
    }

    pub(crate) fn status(&self, key: &str, now: Now) -> LockStatus {
        let holder = |caller: &Caller| Holder {
            token: Some(caller.token.clone()),
            since: from_unix_millis(caller.since),
            remaining: Some(caller.until.saturating_since(now.time)),
            is_revoked: caller.role == CallerRole::Revoked,
            ..Holder::new(&caller.owner, caller.mode)
        };
        LockStatus {
            holders: self.holders.iter().map(holder).collect(),
            waiters: self
                .waiters()
                .map(|caller| Waiter::new(&caller.owner, caller.mode))
                .collect(),
            result: self
                .result
                .as_ref()
                .map(|saved| SavedResult::lasting(Some(saved.until.saturating_since(now.time)))),
            ..LockStatus::new(key)
        }
    }

    /// Returns the tokens of the waiters to wake.
    ///
    /// A new result wakes every waiter. Otherwise, only the next waiter is woken, and only if there
    /// is room for it. Queued readers therefore wake in a chain: each reader that acquires the lock
    /// wakes the next.
    pub(crate) fn due_waiters(&self, has_new_result: bool) -> impl Iterator<Item = &str> {
        let first = self
            .next_waiter()
            .filter(|first| self.has_room_for(first.mode));
        self.waiters()
            .filter(move |waiter| has_new_result || Some(*waiter) == first)
            .map(|waiter| &*waiter.token)
    }

    /// Returns the waiters in FIFO order, without the reservations.
    pub(crate) fn waiters(&self) -> impl Iterator<Item = &Caller> {
        self.queue
            .iter()
            .filter(|caller| caller.role == CallerRole::Waits)
    }

    /// Returns the first waiter that no reservation blocks.
    fn next_waiter(&self) -> Option<&Caller> {
        self.waiters()
            .find(|waiter| self.reservation_against(waiter.mode).is_none())
    }

    /// Returns the reservation that blocks callers of `mode`. A reservation blocks only callers
    /// that would share the lock in another mode.
    fn reservation_against(&self, mode: LockMode) -> Option<&Caller> {
        self.queue
            .iter()
            .find(|entry| entry.reserves() && mode.is_shared() && !entry.mode.is_like(mode))
    }

    /// Reserves the key for a caller that retries within `pause`, if the lock is currently shared
    /// in a different mode. The holders' leases could overlap indefinitely, so without a
    /// reservation the lock might never become free.
    fn reserve(&mut self, lock: &Lock<'_>, now: Now) {
        let pause = lock.reserved_pause();
        let is_unreserved = self.waiters().count() == self.queue.len();
        let is_shared = self
            .holders
            .iter()
            .any(|holder| holder.mode.is_shared() && !holder.mode.is_like(lock.mode));
        if is_shared && is_unreserved && !pause.is_zero() {
            for (token, time) in [
                ("reservation", pause + RESERVATION_SLACK),
                (COOLDOWN, 2 * pause + RESERVATION_SLACK),
            ] {
                let entry = Lock {
                    token,
                    owner: "another caller",
                    ..*lock
                };
                upsert(&mut self.queue, CallerRole::Reserves, &entry, time, now);
            }
        }
    }

    fn holder(&self, lock: &Lock<'_>) -> Option<&Caller> {
        self.holders
            .iter()
            .find(|holder| holder.token == lock.token)
    }

    /// Returns the saved result, if there is one and the call is idempotent.
    fn replay(&self, lock: &Lock<'_>) -> Option<Acquired> {
        if !lock.idempotent {
            return None;
        }
        self.result().map(Acquired::Done)
    }

    fn remove(&mut self, lock: &Lock<'_>) {
        self.holders.retain(|holder| holder.token != lock.token);
        self.queue.retain(|entry| entry.token != lock.token);
    }

    /// Saves the result in `lock` if the caller is allowed to, and returns whether the record now
    /// contains that result. If `lock` has no result to save, returns whether the caller holds the
    /// lock.
    fn save(&mut self, lock: &Lock<'_>, now: Now) -> bool {
        let held = self.holder(lock).is_some();
        let Some(Save { result, keep, late }) = lock.save else {
            return held;
        };

        if held || late && self.result.is_none() && self.holders.is_empty() {
            self.result = Some(Saved {
                text: result.into(),
                until: now.time.saturating_add(keep),
            });
            return true;
        }

        // Report success if the same result is already saved. An earlier request may have saved it,
        // and the caller may be retrying because the reply was lost.
        self.result
            .as_ref()
            .is_some_and(|saved| *saved.text == *result)
    }

    /// Returns whether one more holder in `mode` is compatible with all current holders.
    fn has_room_for(&self, mode: LockMode) -> bool {
        let mut modes = self.holders.iter().map(|holder| holder.mode).chain([mode]);
        // If callers disagree on the number of permits, the lowest number applies.
        modes.all(|other| other.is_like(mode) && self.holders.len() < other.max_holders())
    }

    /// Returns a refusal that says what blocks the caller: the holders, a reservation or the next
    /// waiter. Returns `None` if the caller can acquire the lock.
    fn refusal(&self, lock: &Lock<'_>, now: Now) -> Option<Refusal> {
        if self.holder(lock).is_some() {
            return None;
        }

        if self.has_room_for(lock.mode) {
            let first = self.reservation_against(lock.mode).or(self.next_waiter());
            let first = first.filter(|first| first.token != lock.token)?;
            return Some(Refusal::by_waiter(
                &first.owner,
                first.until.saturating_since(now.time),
            ));
        }

        // Report the holder whose expiry would unblock the caller. A caller that needs a permit
        // waits for the first holder to expire, but a writer waits for the last reader.
        let alike = self
            .holders
            .iter()
            .all(|holder| holder.mode.is_like(lock.mode));
        let by_end = |holder: &&Caller| holder.until;
        let holders = self.holders.iter();
        let holder = if alike {
            holders.min_by_key(by_end)
        } else {
            holders.max_by_key(by_end)
        }?;

        let remaining = holder.until.saturating_since(now.time);
        let refusal = Refusal::by_several(&holder.owner, self.holders.len() - 1, remaining);
        Some(refusal.revoked_if(holder.role == CallerRole::Revoked))
    }
}

/// Appends a caller that expires after `time`, or updates an existing caller in place. A revoked
/// caller stays revoked.
fn upsert(callers: &mut Vec<Caller>, role: CallerRole, lock: &Lock<'_>, time: Duration, now: Now) {
    let until = now.time.saturating_add(time);
    if let Some(known) = callers.iter_mut().find(|known| known.token == lock.token) {
        if known.role != CallerRole::Revoked {
            known.role = role;
        }
        known.mode = lock.mode;
        known.until = until;
    } else {
        callers.push(Caller {
            role,
            mode: lock.mode,
            until,
            since: now.unix_micros / 1_000,
            token: lock.token.into(),
            owner: lock.owner.into(),
        });
    }
}
