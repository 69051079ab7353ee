//! The rules by which callers get a lock, without a clock, I/O or waiting.

use std::sync::Arc;
use std::time::Duration;

use crate::FencingToken;
use crate::clock::{Time, from_unix_millis};
use crate::store::{
    Acquired, Grant, Holder, Lock, LockMode, LockStatus, Refusal, Renewed, Save, SavedResult,
    StoreError, Waiter,
};
use crate::stores::wait::pace::waiter_timeout;

/// The longest pause of a retrying caller that a reservation covers.
const MAX_RESERVATION: Duration = Duration::from_secs(1);

/// A caller that tries again may be later than it said by this much.
const RETRY_SLACK: Duration = Duration::from_millis(250);

/// The token of the entry that follows a reservation. While it lasts, nobody reserves the key, so
/// the callers that were kept out get in.
const COOLDOWN: &str = "cooldown";

/// The token of the entry that has the time of the last write.
const WRITTEN: &str = "written";

/// A smaller difference may come from an estimate of the clock.
const MIN_CLOCK_STEP_MILLIS: u64 = 1_000;

/// The store's clocks.
#[derive(Clone, Copy)]
pub(crate) struct Now {
    /// Leases and results end by this one.
    pub(crate) time: Time,
    /// Fencing tokens are at least this, so they rise also after a record was deleted.
    pub(crate) unix_micros: u64,
}

/// All that a store knows of one key. Callers stand in the order in which they came.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) holders: Vec<Caller>,
    pub(crate) queue: Vec<Caller>,
    pub(crate) result: Option<Saved>,
    /// 0 if there was none.
    pub(crate) last_token: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) role: Role,
    pub(crate) mode: LockMode,
    /// When a holder's lease ends, or a position in the queue.
    pub(crate) until: Time,
    /// In milliseconds since 1970.
    pub(crate) since: u64,
    pub(crate) token: String,
    pub(crate) owner: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Holds,
    /// It holds the lock, and can't renew it.
    Revoked,
    Waits,
    /// A reservation for callers of this mode. Nobody owns or renews it.
    Reserves,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Saved {
    pub(crate) text: Arc<str>,
    pub(crate) until: Time,
}

/// Acquires all locks or none. Each lock has the record at its own index.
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

fn grant(records: &mut [Record], locks: &[Lock<'_>], now: Now) -> Acquired {
    let mut grant = Grant::default();
    for (record, lock) in records.iter_mut().zip(locks) {
        record.queue.retain(|entry| {
            entry.token != lock.token && !(entry.reserves() && entry.mode.is_like(lock.mode))
        });
        upsert(&mut record.holders, Role::Holds, lock, lock.ttl, now);
        grant.contended |= record.waiters().next().is_some();
    }
    if locks.iter().any(|lock| lock.fenced) {
        grant.fencing_token = issue_token(records, now);
    }
    Acquired::Granted(grant)
}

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
    fn reserves(&self) -> bool {
        self.role == Role::Reserves && self.token != COOLDOWN
    }
}

impl Record {
    /// Removes what has expired. Each step begins with this.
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

    /// Notes when the record is written, as a reservation that has expired already. Every version
    /// of distlock skips that.
    pub(crate) fn stamp_write(&mut self, now: Now) {
        if !self.holders.is_empty() || !self.queue.is_empty() {
            // It ends at the time 0, and its `since` is now.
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
                Role::Reserves,
                &lock,
                Duration::ZERO,
                epoch,
            );
        }
    }

    /// If the clock was set back since the record was written, this sets the times of its callers
    /// back as well, and returns `true`. Each caller keeps what it had left at that write. Results
    /// keep their end, since the clock may be corrected again.
    ///
    /// Earlier versions don't note the write. With `trusts_since`, the time at which a caller came
    /// stands in for it.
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

    /// When nothing is left but the last fencing token.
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

    /// Grants the lock to a waiter if it is next. Otherwise, the waiter keeps its position. A
    /// position that was extended less than `slack` ago stays as it is, so that most polls write
    /// nothing.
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

    /// Keeps a waiter's position for `time`, and returns who is still in its way. Returns `None` if
    /// the waiter has to ask.
    pub(crate) fn heartbeat(
        &mut self,
        lock: &Lock<'_>,
        time: Duration,
        slack: Duration,
        now: Now,
    ) -> Option<Refusal> {
        self.queue.iter().find(|entry| entry.token == lock.token)?;
        self.keep_waiting(lock, time, slack, now);
        self.refusal(lock, now)
            .filter(|_| !(lock.idempotent && self.result.is_some()))
    }

    fn keep_waiting(&mut self, lock: &Lock<'_>, time: Duration, slack: Duration, now: Now) {
        let fresh = now.time.saturating_add(time).saturating_sub(slack);
        if !self
            .queue
            .iter()
            .any(|own| own.token == lock.token && own.role == Role::Waits && own.until > fresh)
        {
            upsert(&mut self.queue, Role::Waits, lock, time, now);
        }
    }

    pub(crate) fn renew(&mut self, lock: &Lock<'_>, now: Now) -> Result<Renewed, StoreError> {
        match self.holder(lock).map(|holder| holder.role) {
            Some(Role::Holds) => upsert(&mut self.holders, Role::Holds, lock, lock.ttl, now),
            Some(_) if lock.save.is_none() => return Err(StoreError::revoked()),
            _ => {}
        }
        Ok(if self.save(lock, now) {
            Renewed::Extended
        } else {
            Renewed::Lost
        })
    }

    /// Returns whether the lock was still held.
    pub(crate) fn release(&mut self, lock: &Lock<'_>, now: Now) -> bool {
        let held = self.save(lock, now);
        self.remove(lock);
        held
    }

    pub(crate) fn fencing_token(&mut self, lock: &Lock<'_>, now: Now) -> Option<FencingToken> {
        self.holder(lock)?;
        issue_token(std::slice::from_mut(self), now)
    }

    pub(crate) fn result(&self) -> Option<String> {
        self.result.as_ref().map(|saved| saved.text.to_string())
    }

    pub(crate) fn revoke(&mut self, now: Now) -> Vec<Holder> {
        for holder in &mut self.holders {
            holder.role = Role::Revoked;
        }
        self.status("", now).holders
    }

    pub(crate) fn status(&self, key: &str, now: Now) -> LockStatus {
        let holder = |caller: &Caller| Holder {
            token: Some(caller.token.clone()),
            since: from_unix_millis(caller.since),
            remaining: Some(caller.until.saturating_since(now.time)),
            is_revoked: caller.role == Role::Revoked,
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

    /// The tokens of the waiters that should ask now: all after a new result, and else the first if
    /// there is room for it. So readers wake each other.
    pub(crate) fn due_waiters(&self, has_new_result: bool) -> impl Iterator<Item = &str> {
        let first = self
            .next_waiter()
            .filter(|first| self.has_room_for(first.mode));
        self.waiters()
            .filter(move |waiter| has_new_result || Some(*waiter) == first)
            .map(|waiter| &*waiter.token)
    }

    pub(crate) fn waiters(&self) -> impl Iterator<Item = &Caller> {
        self.queue
            .iter()
            .filter(|caller| caller.role == Role::Waits)
    }

    /// Returns the first waiter that no reservation keeps out.
    fn next_waiter(&self) -> Option<&Caller> {
        self.waiters()
            .find(|waiter| self.reservation_against(waiter.mode).is_none())
    }

    /// A reservation keeps out only the callers that would share the lock in another mode.
    fn reservation_against(&self, mode: LockMode) -> Option<&Caller> {
        self.queue
            .iter()
            .find(|entry| entry.reserves() && mode.is_shared() && !entry.mode.is_like(mode))
    }

    /// Reserves the key until the caller's next try if others share it. They may come and go
    /// without end, so it might never be free.
    fn reserve(&mut self, lock: &Lock<'_>, now: Now) {
        let pause = lock.next_try.unwrap_or_default().min(MAX_RESERVATION);
        let is_shared = self
            .holders
            .iter()
            .any(|holder| holder.mode.is_shared() && !holder.mode.is_like(lock.mode));
        if is_shared && !pause.is_zero() && self.queue.iter().all(|entry| entry.role == Role::Waits)
        {
            for (token, time) in [
                ("reservation", pause + RETRY_SLACK),
                (COOLDOWN, 2 * pause + RETRY_SLACK),
            ] {
                let entry = Lock {
                    token,
                    owner: "another caller",
                    ..*lock
                };
                upsert(&mut self.queue, Role::Reserves, &entry, time, now);
            }
        }
    }

    fn holder(&self, lock: &Lock<'_>) -> Option<&Caller> {
        self.holders
            .iter()
            .find(|holder| holder.token == lock.token)
    }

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

    /// Saves the result of a call, if it has one. Returns whether the lock is held, or was when the
    /// result was saved.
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
        self.result
            .as_ref()
            .is_some_and(|saved| *saved.text == *result)
    }

    fn has_room_for(&self, mode: LockMode) -> bool {
        let mut modes = self.holders.iter().map(|holder| holder.mode).chain([mode]);
        modes.all(|other| other.is_like(mode) && self.holders.len() < other.most_holders())
    }

    /// Who keeps a caller from the lock: its holders, a reservation, or the first in the queue.
    fn refusal(&self, lock: &Lock<'_>, now: Now) -> Option<Refusal> {
        if self.holder(lock).is_some() {
            return None;
        }
        if self.has_room_for(lock.mode) {
            let first = self.reservation_against(lock.mode).or(self.next_waiter());
            let first = first.filter(|first| first.token != lock.token)?;
            return Some(Refusal::by(
                format!("{}, which waits for it", first.owner),
                first.until.saturating_since(now.time),
            ));
        }
        // One permit is enough for the next caller. A writer needs all readers to leave.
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
        Some(Refusal::by_several(
            &holder.owner,
            self.holders.len() - 1,
            holder.until.saturating_since(now.time),
        ))
    }
}

/// Adds a caller, or gives a known one more time in its position. A revoked one stays revoked.
fn upsert(callers: &mut Vec<Caller>, role: Role, lock: &Lock<'_>, time: Duration, now: Now) {
    let until = now.time.saturating_add(time);
    if let Some(known) = callers.iter_mut().find(|known| known.token == lock.token) {
        if known.role != Role::Revoked {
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
