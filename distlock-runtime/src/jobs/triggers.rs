//! Wakes the replicas of a job that an operator has triggered.
//!
//! A trigger is saved in its job's state. Polling each state would cost a request for each job, so
//! the operator also *announces* the trigger in one record that all jobs share. That record lists
//! the latest announcements, each with the hash of a job's key and a random number.
//!
//! Each lock manager with a job reads the list once a second, and wakes the jobs of the entries
//! that are new to it. If the list is full of new entries, some may have dropped out, so it wakes
//! all jobs. A woken job reads its state. So a needless wake-up costs only one request.
//!
//! The record also has a random *epoch*, and a lock manager that finds no record creates one. If
//! the epoch changes, the store has lost data. All jobs are then woken, and register again.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::select;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::sync::Notify;

use super::record::Record;
use crate::call::Purpose;
use crate::clock::{self, Time};
use crate::options::Options;
use crate::sync::Mutex;
use crate::{LockError, LockManager, events, task};

/// The key of the list of announcements.
const KEY: &str = "jobs%distlock.triggers";

const MAX_ENTRIES: usize = 32;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The poll interval while the store refuses the request.
const SLOW_INTERVAL: Duration = Duration::from_secs(10);

/// The poll interval on virtual time, where a test may jump over a year. An announcement on the
/// test's thread ends the wait.
const VIRTUAL_INTERVAL: Duration = Duration::from_secs(3_600);

/// The announcements of each lock manager, by the number of its engine.
static ALL: Mutex<BTreeMap<u64, Weak<Announcements>>> = Mutex::new(BTreeMap::new());

thread_local! {
    /// Notified after each announcement on this thread.
    static ANNOUNCED: Arc<Notify> = Arc::default();
}

/// What one lock manager's jobs and operators share.
pub(super) struct Announcements {
    locks: LockManager,
    /// The subscribed jobs, by the hash of the key and a unique number.
    jobs: Mutex<BTreeMap<(u32, u64), Arc<Notify>>>,
    /// Set once the task that polls the list is spawned.
    watcher: OnceLock<()>,
    /// The entries that have yet to be written.
    unwritten: Mutex<Vec<Value>>,
    /// Held while the list is written. The next writer takes all waiting entries at once.
    writer: tokio::sync::Mutex<()>,
}

/// The interest of one job in its triggers.
pub(super) struct Subscription {
    announcements: Arc<Announcements>,
    id: (u32, u64),
    /// Has a permit while the job has to read its state.
    pub(super) wake: Arc<Notify>,
}

impl Announcements {
    pub(super) fn of(locks: &LockManager) -> Arc<Announcements> {
        let mut all = ALL.lock();
        all.retain(|_, announcements| announcements.strong_count() > 0);
        let known = all.entry(locks.engine.number).or_default();
        known.upgrade().unwrap_or_else(|| {
            let new = Arc::new(Announcements {
                locks: locks.clone(),
                jobs: Mutex::default(),
                watcher: OnceLock::new(),
                unwritten: Mutex::default(),
                writer: tokio::sync::Mutex::default(),
            });
            *known = Arc::downgrade(&new);
            new
        })
    }

    /// Tells all replicas of `job` to read its state. Concurrent calls share their requests.
    pub(super) async fn announce(&self, job: &str, patience: Duration) -> Result<(), LockError> {
        let entry = json!([hash(job), fastrand::u32(..)]);
        self.unwritten.lock().push(entry.clone());
        // If this call fails or is dropped, nobody else needs its entry.
        let _entry = Unwritten(self, &entry);
        let _writer = self.writer.lock().await;
        let batch = self.unwritten.lock().clone();
        if !batch.contains(&entry) {
            return Ok(());
        }
        let record = Record::new(&self.locks, KEY.to_owned(), Options::MAX_KEEP, patience)?;
        let append = |list: &mut Value| {
            *list = appended(list, &batch);
            Ok(())
        };
        record.change(Purpose::Progress, append).await?;
        let mut unwritten = self.unwritten.lock();
        // Entries keep their order, so the written ones that are left come first.
        let written = unwritten.partition_point(|entry| batch.contains(entry));
        unwritten.drain(..written);
        ANNOUNCED.with(|announced| announced.notify_waiters());
        Ok(())
    }

    /// Subscribes to the triggers of `job`.
    pub(super) fn subscribe(self: Arc<Self>, job: &str) -> Subscription {
        let id = (hash(job), task::uuid().as_u64_pair().1);
        let wake = Arc::<Notify>::default();
        self.jobs.lock().insert(id, wake.clone());
        Subscription {
            announcements: self,
            id,
            wake,
        }
    }

    /// Wakes the jobs whose entries are in `list`, and not in the `earlier` one.
    fn wake(&self, earlier: &Value, list: &Value) {
        let is_new = |entry: &&Value| !entries(earlier).contains(entry);
        let hashes: Vec<_> = entries(list)
            .iter()
            .filter(is_new)
            .map(|entry| entry.get(0).and_then(Value::as_u64))
            .collect();
        let is_new_epoch = !earlier.is_null() && earlier.get("epoch") != list.get("epoch");
        let wakes_all = is_new_epoch || hashes.len() >= MAX_ENTRIES;
        if hashes.is_empty() && !wakes_all {
            return;
        }
        for ((hash, _), wake) in &*self.jobs.lock() {
            if wakes_all || hashes.contains(&Some((*hash).into())) {
                wake.notify_one();
            }
        }
    }
}

impl Subscription {
    /// Starts the lock manager's polling, unless another job has.
    pub(super) fn start_polling(&self) -> Result<(), LockError> {
        let locks = &self.announcements.locks;
        let runtime = locks.engine.watchdog.ensure_running()?;
        let record = Record::new(locks, KEY.to_owned(), Options::MAX_KEEP, Duration::ZERO)?;
        // On the watchdog's runtime, the task doesn't depend on the runtime of any one job.
        self.announcements.watcher.get_or_init(|| {
            let announcements = Arc::downgrade(&self.announcements);
            task::spawn_on(runtime, watch(announcements, locks.clone(), record));
        });
        Ok(())
    }
}

/// Removes an entry from those that have yet to be written, when it is dropped.
struct Unwritten<'a>(&'a Announcements, &'a Value);

impl Drop for Unwritten<'_> {
    fn drop(&mut self) {
        self.0.unwritten.lock().retain(|entry| entry != self.1);
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.announcements.jobs.lock().remove(&self.id);
    }
}

/// Polls the list until the lock manager has no more jobs, or shuts down.
async fn watch(announcements: Weak<Announcements>, locks: LockManager, record: Record) {
    let announced = ANNOUNCED.with(Arc::clone);
    let polling = async {
        let mut earlier = Value::Null;
        let mut is_refused = false;
        while announcements.strong_count() > 0 {
            let (sent, is_announced) = (Time::now(), announced.notified());
            match (read_or_create(&record).await, announcements.upgrade()) {
                (Ok(list), Some(announcements)) => {
                    announcements.wake(&earlier, &list);
                    (earlier, is_refused) = (list, false);
                }
                (Err(error), _) if !error.is_transient() && !is_refused => {
                    events::triggers_not_read(&error);
                    is_refused = true;
                }
                _ => {}
            }
            let interval = if clock::is_virtual() {
                VIRTUAL_INTERVAL
            } else if is_refused {
                SLOW_INTERVAL
            } else {
                POLL_INTERVAL
            };
            let pause = interval.saturating_sub(sent.age());
            let _ = tokio::time::timeout(pause, is_announced).await;
        }
    };
    select(pin!(locks.engine.closing()), pin!(polling)).await;
}

async fn read_or_create(record: &Record) -> Result<Value, LockError> {
    record.read().await?;
    let create = |list: &mut Value| {
        if list.get("epoch").is_none() {
            *list = appended(list, &[]);
        }
        Ok(list.clone())
    };
    record.change(Purpose::Progress, create).await
}

/// Returns the list with further entries, and with an epoch.
fn appended(list: &Value, more: &[Value]) -> Value {
    let all = [entries(list), more].concat();
    let epoch = list.get("epoch").cloned();
    json!({ "epoch": epoch.unwrap_or_else(|| fastrand::u32(..).into()), "entries": latest(&all) })
}

fn entries(list: &Value) -> &[Value] {
    let entries = list.get("entries").and_then(Value::as_array);
    latest(entries.map_or(&[], Vec::as_slice))
}

fn latest(entries: &[Value]) -> &[Value] {
    let (_, latest) = entries.split_at(entries.len().saturating_sub(MAX_ENTRIES));
    latest
}

/// Returns the first four bytes of the SHA-256 of a key.
fn hash(job: &str) -> u32 {
    let digest = Sha256::digest(job);
    u32::from_be_bytes(digest.first_chunk().copied().unwrap_or_default())
}
