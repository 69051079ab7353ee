//! One step: read the records, apply a rule, write what has changed. After a conflict, it begins
//! again.
//!
//! Steps run on the store's own thread, so a caller that isn't polled keeps nobody waiting. Those
//! of one key take turns, so a release follows the acquisition that it undoes.
//!
//! If the backend can guess the record, the step first tries to write without a read. So a free key
//! takes one round trip.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};

use super::backend::{Backend, Change, Found, damaged};
use super::format;
use super::rules::{Now, Record};
use crate::clock::Time;
use crate::store::{Lock, StoreError, is_listed};
use crate::stores::Result;
use crate::stores::wait::waiters::Waiters;
use crate::sync::Mutex;

/// For how long the last fencing token is kept. So tokens rise although the clock is set back by
/// less than this.
const TOKEN_LIFE_MICROS: u64 = 3_600_000_000;

/// For how long a write without an answer may still arrive.
const MAX_WRITE_DELAY: Duration = Duration::from_secs(60);

/// The longest pause after a conflict, in milliseconds.
const MAX_PAUSE_MILLIS: u64 = 20;

/// The token of a step that deletes an expired record. Other steps that change nothing write
/// nothing.
pub(super) const SWEEPER: &str = "sweeper";

/// The token of a step that revokes a lock.
pub(super) const REVOKER: &str = "revoker";

/// With more keys than this, a step writes several of them at once.
const MAX_SERIAL_WRITES: usize = 16;

type KeyMutexes = Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>;

pub(super) struct Steps<B> {
    pub(super) backend: B,
    pub(super) waiters: Waiters,
    mutexes: KeyMutexes,
    /// The tokens with a write that may still arrive, and until when.
    doubts: Mutex<HashMap<String, Time>>,
}

impl<B: Backend> Steps<B> {
    pub(super) fn new(backend: B) -> Steps<B> {
        let waiters = Waiters::default();
        waiters.wakeups.never_come();
        Steps {
            backend,
            waiters,
            mutexes: Mutex::default(),
            doubts: Mutex::default(),
        }
    }

    /// Whether an earlier write for this token may still arrive.
    pub(super) fn is_in_doubt(&self, token: &str) -> bool {
        self.doubts
            .lock()
            .get(token)
            .is_some_and(|until| Time::now() < *until)
    }

    fn key_mutex<'a>(&'a self, key: &'a str) -> KeyMutex<'a> {
        let all = &self.mutexes;
        let mutex = all.lock().entry(key.to_owned()).or_default().clone();
        KeyMutex { all, key, mutex }
    }

    /// `rule` gets the record of each lock. If the caller `is_gone` when the step's turn comes,
    /// nothing is done.
    pub(super) async fn run<T>(
        &self,
        locks: &[Lock<'_>],
        deadline: Instant,
        is_gone: impl Fn() -> bool,
        rule: impl Fn(&mut [Record], Now) -> T,
    ) -> Result<T> {
        let mut keys: Vec<_> = locks.iter().map(|lock| lock.key).collect();
        keys.sort_unstable();
        let entries: Vec<_> = keys.iter().map(|key| self.key_mutex(key)).collect();
        let mut guards = Vec::new();
        for entry in &entries {
            guards.push(entry.mutex.lock().await);
        }
        // This includes a write without an answer.
        let mut has_written = false;
        let mut max_pause = 0;
        let mut lost_reply = None;
        if let [lock] = locks
            && let Some(found) = self.backend.guess(lock.key)
            && corrected(lock, &found).is_none()
            && !is_gone()
        {
            let has_record = found.record.is_some();
            match self
                .apply(locks, vec![found], true, &rule, &mut has_written)
                .await
            {
                Ok(Applied::Done(output)) if has_written => return Ok(output),
                // Usually, the server had closed an idle connection. An acquisition can simply be
                // repeated, and a change can't: see below.
                Err(error) if error.is_unanswered() && has_record => {
                    lost_reply = Some(error);
                    has_written = false;
                }
                _ => {}
            }
        }
        let error = loop {
            if is_gone() && !has_written {
                break StoreError::transient("the caller is gone");
            }
            let attempt = async {
                let found = try_join_all(locks.iter().map(|lock| self.get(lock))).await?;
                self.apply(locks, found, false, &rule, &mut has_written)
                    .await
            };
            let conflict = match attempt.await {
                // If nothing is left to write, the lost request may have done it. A release would
                // then report a lock that wasn't held.
                Ok(Applied::Done(output)) => {
                    return match lost_reply {
                        Some(error) if !has_written => Err(error),
                        _ => Ok(output),
                    };
                }
                Ok(Applied::Conflict(key)) => key,
                Err(error) => break error,
            };
            if Instant::now() + 2 * Duration::from_millis(MAX_PAUSE_MILLIS) >= deadline {
                let place = self.backend.locate(conflict);
                break StoreError::transient(format!(
                    "other processes keep {place} busy; one of them may be paused"
                ));
            }
            // The first repeats follow at once, since a timer takes a millisecond.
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

    /// Records are written in the order of their keys, and the first one alone. So of two callers
    /// that want the same keys, the second writes none.
    async fn apply<'a, T>(
        &self,
        locks: &[Lock<'a>],
        found: Vec<Found<B::Version>>,
        is_guess: bool,
        rule: impl Fn(&mut [Record], Now) -> T,
        has_written: &mut bool,
    ) -> Result<Applied<'a, T>> {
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
        let output = rule(&mut after, now);
        let mut keys: Vec<_> = locks
            .iter()
            .zip(found)
            .zip(before.iter().zip(&after))
            .collect();
        keys.sort_unstable_by_key(|((lock, _), _)| lock.key);
        let mut writes = Vec::new();
        for ((lock, Found { record, .. }), (before, after)) in keys {
            let is_swept =
                lock.token == SWEEPER && record.is_some() && expires(after) <= now.unix_micros;
            if before != after || is_swept {
                let guessed_now = is_guess.then_some(now.unix_micros);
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
        Ok(Applied::Done(output))
    }

    /// Reads a record. If the clock was set back since it was written, this corrects it first.
    async fn get(&self, lock: &Lock<'_>) -> Result<Found<B::Version>> {
        let first = self.backend.get(lock.key).await?;
        if corrected(lock, &first).is_none() {
            return Ok(first);
        }
        // The first reading of the clock may be older than the record. The second one isn't, if the
        // record is still the same.
        let second = self.backend.get(lock.key).await?;
        let now = clocks(second.now);
        if let (Some(mut record), Some((text, old))) = (corrected(lock, &second), second.record)
            && first.record.is_some_and(|(first, _)| first == text)
        {
            record.prune(now);
            // A user who may only read gets the record as it is.
            let _ = self
                .backend
                .put_if(lock.key, Some(old), change(lock, &record, &record, now))
                .await;
        }
        self.backend.get(lock.key).await
    }

    fn parse(&self, lock: &Lock<'_>, found: &Found<B::Version>, now: Now) -> Result<Record> {
        let Some((text, _)) = &found.record else {
            return Ok(Record::default());
        };
        let mut record =
            format::read(text).ok_or_else(|| damaged(&self.backend.locate(lock.key)))?;
        record.prune(now);
        Ok(record)
    }

    async fn write(
        &self,
        lock: &Lock<'_>,
        old: Option<B::Version>,
        change: Change,
    ) -> Result<bool> {
        // At the timeout, this future is dropped.
        let mut doubt = DoubtGuard(Some(&self.doubts), lock.token);
        let written = self.backend.put_if(lock.key, old, change).await;
        if !written.as_ref().is_err_and(StoreError::is_unanswered) {
            doubt.0 = None;
        }
        written
    }
}

enum Applied<'a, T> {
    Done(T),
    /// Somebody else has changed the record of this key.
    Conflict(&'a str),
}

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

fn change(lock: &Lock<'_>, before: &Record, after: &Record, now: Now) -> Change {
    let expires = expires(after);
    let lease_end = after
        .holders
        .iter()
        .map(|holder| format::micros(holder.until))
        .max()
        .unwrap_or_default();
    // A backend lists only held keys, so a result that has to be listed counts as held.
    let held_until = if is_listed(lock.key) {
        expires
    } else {
        lease_end
    };
    let is_durable = before.result != after.result || before.last_token != after.last_token;
    let mut written = after.clone();
    written.stamp_write(now);
    Change {
        record: (expires > now.unix_micros).then(|| format::write(&written)),
        held_until,
        expires,
        is_durable,
        is_expendable: !is_durable && after.result.is_none() && after.last_token == 0,
        guessed_now: None,
    }
}

fn expires(record: &Record) -> u64 {
    format::micros(record.end()).max(record.last_token.saturating_add(TOKEN_LIFE_MICROS))
}

/// Notes a write in doubt when it is dropped.
struct DoubtGuard<'a>(Option<&'a Mutex<HashMap<String, Time>>>, &'a str);

impl Drop for DoubtGuard<'_> {
    fn drop(&mut self) {
        if let Some(mut doubts) = self.0.map(Mutex::lock) {
            let now = Time::now();
            if doubts.len() == doubts.capacity() {
                doubts.retain(|_, until| *until > now);
            }
            doubts.insert(self.1.to_owned(), now.saturating_add(MAX_WRITE_DELAY));
        }
    }
}

/// The FIFO mutex of a key. It exists while a step has it or waits for it.
struct KeyMutex<'a> {
    all: &'a KeyMutexes,
    key: &'a str,
    mutex: Arc<tokio::sync::Mutex<()>>,
}

impl Drop for KeyMutex<'_> {
    fn drop(&mut self) {
        // All steps run on one thread, so the count can't change meanwhile.
        if Arc::strong_count(&self.mutex) == 2 {
            self.all.lock().remove(self.key);
        }
    }
}
