//! Implements the *body*, which is the function that runs while a lock is held. It logs its start,
//! works in small steps, and uses its fencing token to write to a *register*, a Redis value that
//! the lock protects.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use distlock::__private::lock_token;
use distlock::{FencingToken, Lease, LockError, LockManager};
use harness::holders::{Holder, Kind, Log, is_interrupted};
use redis::Script;
use redis::aio::MultiplexedConnection;

use crate::journal::Journal;
use crate::scale::scaled_millis;
use crate::timestamp::Timestamp;

/// The state of one task in a client process, including its connections and log files.
#[derive(Clone)]
pub(super) struct Worker {
    pub(super) name: String,
    /// Determines which key this client's tasks lock most often.
    pub(super) preferred_key: u32,
    pub(super) locks: LockManager,
    pub(super) store: MultiplexedConnection,
    pub(super) journal: Arc<Journal>,
    /// The directory where lock holders log their activity and at-most-once calls record their side
    /// effects.
    pub(super) folder: PathBuf,
    /// The violations that the client itself has detected.
    pub(super) complaints: Arc<Mutex<Vec<String>>>,
}

/// Describes the work that a locked function does.
#[derive(Clone, Copy, Debug)]
pub(super) struct Work {
    pub(super) steps: u32,
    /// Whether the function writes to the data that its lock protects.
    pub(super) writes: bool,
    /// Whether the function checks its lease before each unit of work. Set this for functions that
    /// aren't cancelled automatically when they lose their lock.
    pub(super) checks_lease: bool,
}

/// The maximum expected delay between the runtime polling a locked function and the function doing
/// its work. A paused process can exceed this.
const ONE_POLL: Duration = Duration::from_millis(5);

impl Worker {
    /// Records a violation, which the client reports when it exits.
    pub(super) fn complain(&self, what: &str) {
        self.complaints
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(what.to_owned());
    }

    /// Simulates work under one or more locks, and logs its progress.
    pub(super) async fn work(
        &self,
        kind: Kind,
        keys: &[&str],
        lease: &Lease,
        work: Work,
    ) -> Result<(), LockError> {
        if work.checks_lease {
            lease.ensure_held()?;
        }
        let log = Log::open(self.folder.join("holders"));
        let token = format!("{}/{}", self.name, Timestamp::now());
        let begin = |key: &&str| log.start_as(kind, key, &format!("{token}/{key}"));
        let holders: Vec<Holder> = keys.iter().map(begin).collect();
        let fence = lease.fencing_token();
        for key in keys {
            let fence = fence.map_or("-".to_owned(), |fence| fence.to_string());
            self.journal
                .note(&self.name, &format!("grant {token}/{key} {fence}"));
        }
        let mut deadline = self.journal_lease(lease, keys, Timestamp::ZERO);
        for step in 0..work.steps {
            // This sleep determines how long each unit of work takes.
            tokio::time::sleep(scaled_millis(3)).await;
            if work.checks_lease {
                lease.ensure_held()?;
            }
            for holder in &holders {
                holder.step();
            }
            deadline = self.journal_lease(lease, keys, deadline);
            if let Some(fence) = fence.filter(|_| work.writes && step % 8 == 0) {
                self.write(keys[0], fence).await;
            }
            // Skip the increment if the function checks its own lease, because nothing would cancel
            // it if it lost the lock in the middle of the increment.
            if kind == Kind::Exclusive && work.writes && !work.checks_lease && step % 8 == 4 {
                self.increment(keys[0]).await;
            }
        }
        Ok(())
    }

    /// Logs the lease deadline to the journal whenever it changes, and logs a `late` line if the
    /// function is still running after the deadline. Returns the current deadline, which the caller
    /// should pass as `deadline` next time. Pass zero on the first call.
    fn journal_lease(&self, lease: &Lease, keys: &[&str], deadline: Timestamp) -> Timestamp {
        // Read the clock before the remaining time. If the process is paused between the two reads,
        // we then underestimate the deadline instead of overestimating it.
        let (now, remaining) = (Timestamp::now(), lease.remaining());
        if !remaining.is_zero() {
            let until = now + remaining;
            // The lease was just renewed or acquired.
            if until > deadline + ONE_POLL {
                self.journal.note(
                    &self.name,
                    &format!("believes {} {until}", lock_token(lease)),
                );
            }
            return until.max(deadline);
        }
        // The watchdog's thread may detect a lost lock before the function has ever read its lease
        // deadline. In that case, use the current time as the deadline.
        let deadline = if deadline == Timestamp::ZERO {
            now
        } else {
            deadline
        };
        let late = now.saturating_duration_since(deadline);
        if late > ONE_POLL && !is_interrupted() {
            self.journal
                .note(&self.name, &format!("late {} {}", keys[0], late.as_nanos()));
        }
        deadline
    }

    /// Writes to the Redis value that the lock on `key` protects, using the fencing token.
    async fn write(&self, key: &str, fence: FencingToken) {
        let (register, value) = (register_of(key), Timestamp::now().as_nanos());
        self.journal
            .note(&self.name, &format!("write {register} {fence} {value}"));
        let script = Script::new(FencingToken::REDIS_SET);
        let mut call = script.key(&register);
        call.key(format!("{key}:fence")).arg(value).arg(fence.get());
        let set: i64 = call
            .invoke_async(&mut self.store.clone())
            .await
            .expect("nothing happens to the store");
        self.journal.note(&self.name, &format!("wrote {set}"));
    }

    /// Increments a counter without a fencing token, so that only the lock prevents a lost update.
    async fn increment(&self, key: &str) {
        let counter = format!("n:{key}");
        self.journal.note(&self.name, &format!("count {counter}"));
        let mut store = self.store.clone();
        let get = redis::cmd("GET").arg(&counter).clone();
        let value: Option<u64> = get
            .query_async(&mut store)
            .await
            .expect("nothing happens to the store");
        // Widen the race window for a second holder.
        tokio::time::sleep(scaled_millis(2)).await;
        let value = value.unwrap_or(0) + 1;
        let set = redis::cmd("SET").arg(&counter).arg(value).clone();
        set.query_async::<()>(&mut store)
            .await
            .expect("nothing happens to the store");
        self.journal.note(&self.name, &format!("counted {value}"));
    }

    /// Reads the Redis value that the lock on `key` protects, without taking the lock.
    pub(super) async fn read(&self, key: &str) {
        let register = register_of(key);
        self.journal.note(&self.name, &format!("read {register}"));
        let get = redis::cmd("GET").arg(&register).clone();
        let value: Option<u64> = get
            .query_async(&mut self.store.clone())
            .await
            .expect("nothing happens to the store");
        self.journal
            .note(&self.name, &format!("was {}", value.unwrap_or(0)));
    }
}

/// Returns the name of the Redis value that the lock on `key` protects. The test switches to a new
/// value every second, so that each one has only a short history of reads and writes to check.
fn register_of(key: &str) -> String {
    format!("{key}@{}", Timestamp::now().periods(Duration::from_secs(1)))
}
