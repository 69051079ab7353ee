//! The read-modify-write loop, called a *step*, that applies a rule to one or more records.
//!
//! 1. Lock each key's in-process mutex, in key order (see `order`).
//! 2. If there is only one key and the backend can guess its record from a cache, apply the rule to
//!    the guess and attempt the compare-and-swap (CAS) immediately. This way, acquiring a free key
//!    takes one round trip.
//! 3. Read the records and remove their expired entries.
//! 4. Apply the rule to a copy of the records.
//! 5. Write each changed record by CAS, in key order. On a conflict, back off and go back to 3.
//! 6. Wake any waiters in this process that may now be able to acquire the lock.
//!
//! # Invariants
//!
//! - Mutual exclusion between processes depends only on the CAS. The FIFO mutexes merely order the
//!   steps within this process, so that a release runs after the acquisition that it undoes. The
//!   one exception is a cancelled acquisition of several keys, which can start later on another
//!   thread. That step sees that its caller is gone and writes nothing.
//! - Steps run on the store's own threads, so a caller that isn't being polled can't block others.
//! - A step on several keys isn't atomic. A rule may run again on records that an earlier attempt
//!   has already changed, so rules must be idempotent.
//! - If a rule ran on a guess, its output is returned only if the CAS succeeded.
//! - A write that receives no reply may still be applied later. Its token is treated as
//!   *unanswered* for [`MAX_WRITE_DELAY`]. During that time, refusals and releases for the token
//!   are reported as unsettled.

use std::any::Any;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::backend::{Backend, Change, Found, damaged};
use super::format;
use super::order::{KeyMutexes, StepRequest};
use super::rules::{Now, Record};
use crate::base::clock::Time;
use crate::base::erased::{boxed, join_all, sort_by_key};
use crate::base::sync::Mutex;
use crate::builtin::Result;
use crate::builtin::leases::Leases;
use crate::builtin::sweeping::Sweeping;
use crate::builtin::wait::waiters::Waiters;
use crate::store::token::is_suspended;
use crate::store::{Lock, StoreError, is_listed};

/// How long the store must be idle before we assume that the backend may have closed its
/// connections.
const MIN_IDLE_TIME: Duration = Duration::from_secs(10);

/// How long to retain a record just to remember its last fencing token. Tokens keep increasing as
/// long as the clock is set back by less than this.
const TOKEN_LIFE_MICROS: u64 = 3_600_000_000;

/// The maximum time that an unanswered write can take to reach the backend.
const MAX_WRITE_DELAY: Duration = Duration::from_secs(60);

/// The upper bound of the backoff after a conflict.
const MAX_PAUSE_MILLIS: u64 = 20;

/// The token of a step that deletes an expired record. With any other token, a step writes nothing
/// if its rule changes nothing.
pub(super) const SWEEPER: &str = "sweeper";

/// The token of a step that revokes a lock.
pub(super) const REVOKER: &str = "revoker";

/// A step writes up to this many keys one at a time. If it has more keys, it writes several
/// concurrently, in about this many rounds.
const MAX_SERIAL_WRITES: usize = 16;

/// A function that changes the records of a step's locks. It is type-erased, so that the step's
/// code is compiled once rather than for each rule.
pub(super) type Rule = dyn Fn(&mut [Record], &[Lock<'_>], Now) -> Output + Send + Sync;

/// The value that a [`Rule`] returns to its caller.
pub(super) type Output = Box<dyn Any + Send>;

/// Runs steps on a backend.
pub(super) struct Steps<B> {
    pub(super) backend: B,
    pub(super) waiters: Waiters,
    pub(super) sweeping: Sweeping,
    /// The held leases, for which the store keeps a connection open. They aren't tracked for a
    /// local backend, which has no connections.
    pub(super) leases: Leases,
    /// When the most recent step or `connect` finished.
    last_use: Mutex<Option<Time>>,
    mutexes: KeyMutexes,
    /// Maps each token with an unanswered write to the latest time at which that write could
    /// arrive.
    unanswered: Mutex<HashMap<String, Time>>,
}

impl<B: Backend> Steps<B> {
    pub(super) fn new(backend: B) -> Steps<B> {
        let waiters = Waiters::default();
        // A backend has no notifications, so waiters poll.
        waiters.wakeups.never_come();
        Steps {
            backend,
            waiters,
            sweeping: Sweeping::default(),
            leases: Leases::default(),
            last_use: Mutex::default(),
            mutexes: KeyMutexes::default(),
            unanswered: Mutex::default(),
        }
    }

    /// Returns whether an earlier write for this token may still arrive.
    pub(super) fn has_unanswered(&self, token: &str) -> bool {
        self.unanswered
            .lock()
            .get(token)
            .is_some_and(|until| Time::now() < *until)
    }

    /// Runs one step, and returns the output of `rule`. `rule` gets the records in the order of
    /// the request's locks, and is called again after each conflict until `deadline`.
    ///
    /// If the caller is gone, the step stops retrying unless it has already written something.
    pub(super) async fn run(
        &self,
        request: &Arc<StepRequest>,
        deadline: Instant,
        rule: &Rule,
    ) -> Result<Output> {
        let locks: Vec<_> = request.locks().collect();
        let step = self.run_exclusively(&locks, deadline, || request.is_caller_gone(), rule);
        self.mutexes.run(request, boxed(step)).await
    }

    /// Does the work of [`run`](Self::run). The caller holds the mutexes of all keys.
    async fn run_exclusively(
        &self,
        locks: &[Lock<'_>],
        deadline: Instant,
        is_gone: impl Fn() -> bool,
        rule: &Rule,
    ) -> Result<Output> {
        // Whether this step may have changed a record. This includes unanswered writes, except for
        // the one that `lost_reply` tracks.
        let mut has_written = false;
        let mut max_pause = 0;

        // The error from an unanswered write to an existing record, if that write was based on a
        // guess.
        let mut lost_reply = None;
        if let [lock] = locks
            && let Some(found) = self.backend.guess(lock.key)
            && corrected(lock, &found).is_none()
            && !is_gone()
        {
            let has_record = found.record.is_some();
            match self
                .apply(locks, vec![found], Origin::Guess, rule, &mut has_written)
                .await
            {
                Ok(Applied::Done(output)) if has_written => return Ok(output),
                // A missing reply usually means that the server closed an idle connection, so fall
                // back to reading the record. Our write may have been applied, so keep the error in
                // case the read shows that there is nothing left to write. A write that creates a
                // record can simply be repeated, and is handled by the next arm.
                Err(error) if error.is_unanswered() && has_record => {
                    lost_reply = Some(error);
                    has_written = false;
                }
                // The guess was wrong or remains unverified, or the write has failed.
                _ => {}
            }
        }

        let error = loop {
            if is_gone() && !has_written {
                break StoreError::transient(
                    "the request was cancelled because its caller stopped waiting",
                );
            }

            let attempt = async {
                let found = try_join_all(locks.iter().map(|lock| boxed(self.get(lock)))).await?;
                self.apply(locks, found, Origin::Read, rule, &mut has_written)
                    .await
            };
            let conflict = match attempt.await {
                // If an earlier write lost its reply and this attempt found nothing to write, the
                // earlier write may have made the change. Return that write's error, because a
                // release would otherwise wrongly report that the lock wasn't held.
                Ok(Applied::Done(output)) => {
                    return match lost_reply {
                        Some(error) if !has_written => Err(error),
                        _ => Ok(output),
                    };
                }
                Ok(Applied::Conflict(key)) => key,
                Err(error) => break error,
            };

            // Give up shortly before the deadline. If the step timed out instead, the request would
            // be reported as unanswered.
            if Instant::now() + 2 * Duration::from_millis(MAX_PAUSE_MILLIS) >= deadline {
                let place = self.backend.locate(conflict);
                break StoreError::transient(format!(
                    "the update timed out because other processes keep {place} busy; one of \
                     those processes may be paused"
                ));
            }

            // Back off for a random time, with a bound that grows linearly. The first few retries
            // are immediate, because a timer takes at least a millisecond.
            if max_pause > 2 {
                sleep(Duration::from_millis(fastrand::u64(..=max_pause - 2))).await;
            }
            max_pause = (max_pause + 1).min(MAX_PAUSE_MILLIS);
        };

        Err(if has_written || lost_reply.is_some() {
            error.after_unanswered()
        } else {
            error
        })
    }

    /// Makes one attempt at a step: applies `rule` to the `found` records, and writes the records
    /// that changed.
    ///
    /// Records are written in key order, and the first write finishes before the others start. If
    /// two callers race for the same keys, the loser therefore fails on the first key without
    /// writing anything.
    async fn apply<'a>(
        &self,
        locks: &[Lock<'a>],
        found: Vec<Found<B::Version>>,
        origin: Origin,
        rule: &Rule,
        has_written: &mut bool,
    ) -> Result<Applied<'a>> {
        let now = clocks(
            found
                .iter()
                .map(|found| found.now)
                .min()
                .unwrap_or_default(),
        );

        let mut before = Vec::with_capacity(locks.len());
        for (index, (lock, found)) in locks.iter().zip(&found).enumerate() {
            before.push(
                self.parse(lock, found, now)
                    .map_err(|error| error.at(index))?,
            );
        }

        let mut after = before.clone();
        let output = rule(&mut after, locks, now);

        let mut keys: Vec<_> = locks
            .iter()
            .zip(found)
            .zip(before.iter().zip(&after))
            .collect();
        sort_by_key(&mut keys, |((lock, _), _)| lock.key);

        let mut writes = Vec::new();
        for ((lock, Found { record, .. }), (before, after)) in keys {
            let is_swept =
                lock.token == SWEEPER && record.is_some() && expires(after) <= now.unix_micros;
            if before != after || is_swept {
                let guessed_now = match origin {
                    Origin::Guess => Some(now.unix_micros),
                    Origin::Read => None,
                };
                let change = Change {
                    guessed_now,
                    ..change(lock, before, after, now)
                };
                let old = record.map(|(_, old)| old);
                writes.push(async move { (lock.key, self.write(lock, old, change).await) });
            }
        }

        let mut at_once = 1;
        while !writes.is_empty() {
            let results = join_all(writes.drain(..at_once.min(writes.len()))).await;
            at_once = locks.len().div_ceil(MAX_SERIAL_WRITES);

            *has_written |= results.iter().any(|(_, written)| {
                written
                    .as_ref()
                    .map_or_else(StoreError::is_unanswered, |done| *done)
            });
            for (key, written) in results {
                if !written? {
                    return Ok(Applied::Conflict(key));
                }
            }
        }

        for (before, after) in before.iter().zip(&after) {
            for token in after.due_waiters(after.result != before.result) {
                self.waiters.wakeups.wake(token);
            }
        }

        self.record_leases(locks, &after);
        Ok(Applied::Done(output))
    }

    fn record_leases(&self, locks: &[Lock<'_>], records: &[Record]) {
        if B::MAY_BLOCK {
            return;
        }

        for (lock, record) in locks.iter().zip(records) {
            // Nothing renews a suspended lock, so it needs no connection.
            let mut holders = record.holders.iter();
            if holders.any(|holder| holder.token == lock.token) && !is_suspended(lock.token) {
                self.leases.insert(&[*lock]);
            } else {
                self.leases.remove(&[*lock]);
            }
        }
    }

    /// Returns whether the backend may have closed its connections.
    pub(super) fn is_idle(&self) -> bool {
        let last_use = *self.last_use.lock();
        last_use.is_some_and(|time| time.age() > MIN_IDLE_TIME) && !self.leases.any()
    }

    pub(super) fn record_use(&self) {
        if !B::MAY_BLOCK {
            *self.last_use.lock() = Some(Time::now());
        }
    }

    /// Reads a record. If the clock was set back since the record was written, first writes it back
    /// with corrected times.
    async fn get(&self, lock: &Lock<'_>) -> Result<Found<B::Version>> {
        let first = self.backend.get(lock.key).await?;
        if corrected(lock, &first).is_none() {
            return Ok(first);
        }

        // The backend may read its clock before it reads the record. If another process writes in
        // between, it looks as if the clock was set back. Read again to rule this out: if the
        // record is unchanged, the second time is known to be later than the write.
        let second = self.backend.get(lock.key).await?;
        let now = clocks(second.now);
        if let (Some(mut record), Some((text, old))) = (corrected(lock, &second), second.record)
            && first.record.is_some_and(|(first, _)| first == text)
        {
            record.prune(now);

            // Ignore a failed write, so that a read-only user can still read the uncorrected
            // record.
            let _ = self
                .backend
                .put_if(lock.key, Some(old), change(lock, &record, &record, now))
                .await;
        }

        self.backend.get(lock.key).await
    }

    /// Parses a record, and removes its expired entries. A missing record counts as empty.
    fn parse(&self, lock: &Lock<'_>, found: &Found<B::Version>, now: Now) -> Result<Record> {
        let Some((text, _)) = &found.record else {
            return Ok(Record::default());
        };

        let mut record =
            format::read(text).ok_or_else(|| damaged(&self.backend.locate(lock.key)))?;
        record.prune(now);
        Ok(record)
    }

    /// Sends one CAS and returns whether it succeeded. If no reply arrives, marks the token as
    /// unanswered.
    async fn write(
        &self,
        lock: &Lock<'_>,
        old: Option<B::Version>,
        change: Change,
    ) -> Result<bool> {
        // Count the write even if it fails. The backend may be full of expired records, and only
        // counted writes trigger the sweep that deletes them.
        if change.record.is_some() && !change.is_renewal {
            self.sweeping.count_writes(1);
        }

        // Use a guard, so that the token is also marked if a timeout or a cancellation drops this
        // future.
        let mut guard = UnansweredGuard(Some(&self.unanswered), lock.token);
        let written = self.backend.put_if(lock.key, old, change).await;
        if !written.as_ref().is_err_and(StoreError::is_unanswered) {
            guard.0 = None;
        }
        written
    }
}

/// Where an attempt's records come from.
#[derive(Clone, Copy)]
enum Origin {
    /// The backend predicted the records without reading them.
    Guess,
    Read,
}

/// The outcome of one attempt at a step.
enum Applied<'a> {
    /// All changed records are written. Contains the output of the rule.
    Done(Output),
    /// The CAS for this key has failed: another process has changed the record, or is changing it.
    Conflict(&'a str),
}

/// Builds the `Now` for a rule, using the backend's time for both clocks.
fn clocks(unix_micros: u64) -> Now {
    Now {
        time: format::time(unix_micros),
        unix_micros,
    }
}

/// Returns the record with corrected times, if the clock seems to have been set back since it was
/// written.
fn corrected<V>(lock: &Lock<'_>, found: &Found<V>) -> Option<Record> {
    let mut record = format::read(&found.record.as_ref()?.0)?;
    record
        .rewind(lock.token == REVOKER, clocks(found.now))
        .then_some(record)
}

/// Builds the write that replaces `before` with `after`, or that deletes the record if `after` has
/// expired.
fn change(lock: &Lock<'_>, before: &Record, after: &Record, now: Now) -> Change {
    let expires = expires(after);
    let lease_end = after
        .holders
        .iter()
        .map(|holder| format::micros(holder.until))
        .max()
        .unwrap_or_default();

    // `list_results` uses `Search::Held` to find the records of marks and jobs, so report those
    // records as held until they expire.
    let held_until = if is_listed(lock.key) {
        expires
    } else {
        lease_end
    };

    let is_durable = before.result != after.result || before.last_token != after.last_token;
    let is_holder = |record: &Record| {
        let mut holders = record.holders.iter();
        holders.any(|holder| &*holder.token == lock.token)
    };
    let text = || {
        let mut written = after.clone();
        written.stamp_write(now);
        format::write(&written)
    };

    Change {
        record: (expires > now.unix_micros).then(text),
        held_until,
        expires,
        is_durable,
        is_expendable: !is_durable && after.result.is_none() && after.last_token == 0,
        is_only_token: format::micros(after.end()) <= now.unix_micros && after.result.is_none(),
        is_renewal: is_holder(before) && is_holder(after) && before.result == after.result,
        guessed_now: None,
    }
}

/// Returns the time from which a record may be deleted, in microseconds since 1970.
fn expires(record: &Record) -> u64 {
    // A fencing token is never less than the time it was issued, so it doubles as a timestamp.
    format::micros(record.end()).max(record.last_token.saturating_add(TOKEN_LIFE_MICROS))
}

/// Marks a token as unanswered when dropped. Setting the first field to `None` disarms the guard.
struct UnansweredGuard<'a>(Option<&'a Mutex<HashMap<String, Time>>>, &'a str);

impl Drop for UnansweredGuard<'_> {
    fn drop(&mut self) {
        if let Some(mut unanswered) = self.0.map(Mutex::lock) {
            let now = Time::now();
            // Remove expired entries only when the map would have to grow.
            if unanswered.len() == unanswered.capacity() {
                unanswered.retain(|_, until| *until > now);
            }
            unanswered.insert(self.1.to_owned(), now.saturating_add(MAX_WRITE_DELAY));
        }
    }
}
