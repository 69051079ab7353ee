//! One step: read the records, apply a rule, write what has changed. After a conflict, it begins again.
//!
//! Steps run on the store's own thread, so a caller that isn't polled keeps nobody waiting. Those of one key take turns, so a release follows
//! the acquisition that it undoes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::backend::{Backend, Change, Found, Reply, damaged};
use super::format;
use super::rules::{Now, Record};
use crate::clock::Time;
use crate::store::{Lock, StoreError, is_listed};
use crate::stores::wait::waiters::Waiters;
use crate::sync::Mutex;

/// For how long the last fencing token is kept. So tokens rise although the clock is set back by less than this.
const TOKEN_LIFE: u64 = 3_600_000_000;

/// For how long a write without an answer may still arrive.
const DOUBT: Duration = Duration::from_secs(60);

/// The longest pause after a conflict, in milliseconds.
const LONGEST_PAUSE: u64 = 20;

/// The token of a step that deletes an expired record. Other steps that change nothing write nothing.
pub(super) const SWEEPER: &str = "sweeper";

pub(super) struct Steps<B> {
    pub(super) backend: B,
    pub(super) waiters: Waiters,
    turns: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// The tokens with a write that may still arrive, and until when.
    doubts: Mutex<HashMap<String, Time>>,
}

impl<B: Backend> Steps<B> {
    pub(super) fn new(backend: B) -> Steps<B> {
        let waiters = Waiters::default();
        waiters.wakeups.never_come();
        Steps { backend, waiters, turns: Mutex::default(), doubts: Mutex::default() }
    }

    /// Whether an earlier write for this token may still arrive.
    pub(super) fn is_in_doubt(&self, token: &str) -> bool {
        self.doubts.lock().get(token).is_some_and(|until| Time::now() < *until)
    }

    /// `rule` gets the record of each lock. If the caller `is_gone` when the step's turn comes, nothing is done.
    pub(super) async fn run<T>(
        &self,
        locks: &[Lock<'_>],
        deadline: Instant,
        is_gone: impl Fn() -> bool,
        rule: impl Fn(&mut [Record], Now) -> T,
    ) -> Reply<T> {
        let mut keys: Vec<_> = locks.iter().map(|lock| lock.key).collect();
        keys.sort_unstable();
        let turns: Vec<_> = keys.iter().map(|key| Turn::new(self, key)).collect();
        let mut taken = Vec::new();
        for turn in &turns {
            taken.push(turn.mutex.lock().await);
        }
        let mut has_written = false;
        let mut longest_pause = 0;
        let error = loop {
            if is_gone() && !has_written {
                break StoreError::transient("the caller is gone");
            }
            let conflict = match self.attempt(locks, &rule, &mut has_written).await {
                Ok(Attempt::Done(answer)) => return Ok(answer),
                Ok(Attempt::Conflict(key)) => key,
                Err(error) => break error,
            };
            if Instant::now() + 2 * Duration::from_millis(LONGEST_PAUSE) >= deadline {
                let place = self.backend.locate(conflict);
                break StoreError::transient(format!("other processes keep {place} busy; one of them may be paused"));
            }
            // The first repeats follow at once, since a timer takes a millisecond.
            if longest_pause > 2 {
                sleep(Duration::from_millis(fastrand::u64(..=longest_pause - 2))).await;
            }
            longest_pause = (longest_pause + 1).min(LONGEST_PAUSE);
        };
        Err(if has_written { error.after_unanswered() } else { error })
    }

    /// Records are written in the order of their keys, so of two callers that want the same ones, the second writes none.
    async fn attempt<'a, T>(
        &self,
        locks: &[Lock<'a>],
        rule: impl Fn(&mut [Record], Now) -> T,
        has_written: &mut bool,
    ) -> Reply<Attempt<'a, T>> {
        let found = try_join_all(locks.iter().map(|lock| self.backend.get(lock.key))).await?;
        let unix_micros = found.iter().map(|found| found.now).min().unwrap_or_default();
        let now = Now { time: format::time(unix_micros), unix_micros };
        let read = |(index, (lock, found))| self.read(lock, found, now).map_err(|error| error.at(index));
        let before = locks.iter().zip(&found).enumerate().map(read).collect::<Reply<Vec<_>>>()?;
        let mut after = before.clone();
        let answer = rule(&mut after, now);
        let mut keys: Vec<_> = locks.iter().zip(found).zip(before.iter().zip(&after)).collect();
        keys.sort_unstable_by_key(|((lock, _), _)| lock.key);
        for ((lock, Found { record, .. }), (before, after)) in keys {
            let is_swept = lock.token == SWEEPER && record.is_some() && expires(after) <= now.unix_micros;
            if before != after || is_swept {
                if !self.write(lock, record.map(|(_, version)| version), change(lock, before, after, now)).await? {
                    return Ok(Attempt::Conflict(lock.key));
                }
                *has_written = true;
            }
            after.due_waiters(after.result != before.result).for_each(|token| self.waiters.wakeups.wake(token));
        }
        Ok(Attempt::Done(answer))
    }

    fn read(&self, lock: &Lock<'_>, found: &Found<B::Version>, now: Now) -> Reply<Record> {
        let Some((text, _)) = &found.record else { return Ok(Record::default()) };
        let mut record = format::read(text).ok_or_else(|| damaged(&self.backend.locate(lock.key)))?;
        record.prune(now);
        Ok(record)
    }

    async fn write(&self, lock: &Lock<'_>, old: Option<B::Version>, change: Change) -> Reply<bool> {
        // At the timeout, this future is dropped.
        let mut doubt = Doubt(Some(&self.doubts), lock.token);
        let written = self.backend.put_if(lock.key, old, change).await;
        doubt.0.take_if(|_| !written.as_ref().is_err_and(StoreError::is_unanswered));
        written
    }
}

enum Attempt<'a, T> {
    Done(T),
    /// Somebody else has changed the record of this key.
    Conflict(&'a str),
}

fn change(lock: &Lock<'_>, before: &Record, after: &Record, now: Now) -> Change {
    let expires = expires(after);
    let lease_end = after.holders.iter().map(|holder| format::micros(holder.until)).max().unwrap_or_default();
    // A backend lists only held keys, so a result that has to be listed counts as held.
    let held_until = if is_listed(lock.key) { expires } else { lease_end };
    Change {
        record: (expires > now.unix_micros).then(|| format::write(after)),
        held_until,
        expires,
        is_durable: before.result != after.result || before.last_token != after.last_token,
    }
}

fn expires(record: &Record) -> u64 {
    format::micros(record.end()).max(record.last_token.saturating_add(TOKEN_LIFE))
}

/// Notes a write in doubt when it is dropped.
struct Doubt<'a>(Option<&'a Mutex<HashMap<String, Time>>>, &'a str);

impl Drop for Doubt<'_> {
    fn drop(&mut self) {
        if let Some(mut doubts) = self.0.map(Mutex::lock) {
            let now = Time::now();
            if doubts.len() == doubts.capacity() {
                doubts.retain(|_, until| *until > now);
            }
            doubts.insert(self.1.to_owned(), now.saturating_add(DOUBT));
        }
    }
}

/// The FIFO mutex of a key. It exists while a step has it or waits for it.
struct Turn<'a, B> {
    steps: &'a Steps<B>,
    key: &'a str,
    mutex: Arc<tokio::sync::Mutex<()>>,
}

impl<'a, B> Turn<'a, B> {
    fn new(steps: &'a Steps<B>, key: &'a str) -> Turn<'a, B> {
        Turn { steps, key, mutex: steps.turns.lock().entry(key.to_owned()).or_default().clone() }
    }
}

impl<B> Drop for Turn<'_, B> {
    fn drop(&mut self) {
        // All steps run on one thread, so the count can't change meanwhile.
        if Arc::strong_count(&self.mutex) == 2 {
            self.steps.turns.lock().remove(self.key);
        }
    }
}
