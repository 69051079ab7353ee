//! Wakes a job's replicas when an operator triggers, pauses or resumes the job.
//!
//! The change is saved in the job's state, but polling every state would cost one request per job.
//! The operator therefore also *announces* the change in a single list that all jobs share (see
//! `list`).
//!
//! Every lock manager that has a job polls this list, and wakes the jobs whose entries it hasn't
//! seen before. A job that is woken reads its state, so an unnecessary wake-up costs only one
//! request. If the lock manager may have missed entries, or if the store has lost data, it wakes
//! the listed jobs first and then all of its other jobs.

mod list;

use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::select;
use tokio::sync::{Notify, watch::Sender};

use self::list::{Announcement, List, hash};
use super::per_manager::per_manager;
use super::time::Seconds;
use super::value::SharedValue;
use crate::base::clock::{self, Time};
use crate::base::erased::boxed;
use crate::base::sync::Mutex;
use crate::base::turns::Turns;
use crate::base::{random, task};
use crate::call::Purpose;
use crate::events::RetryLog;
use crate::types::reserved::TRIGGERS_KEY;
use crate::{LockError, LockManager, events};

/// The minimum poll interval while the store is rejecting the polls.
const SLOW_INTERVAL: Duration = Duration::from_secs(10);

/// The poll interval in tests that use virtual time. It is long because a test might skip ahead by
/// a year. An announcement on the test's thread causes an immediate poll.
const VIRTUAL_INTERVAL: Duration = Duration::from_secs(3_600);

/// How long an announcement waits for another one's write. Writing concurrently is safe, but the writes
/// then make each other retry.
const MAX_TURN: Duration = Duration::from_secs(1);

thread_local! {
    /// Notified after each announcement on this thread.
    static ANNOUNCED: Arc<Notify> = Arc::default();
}

/// Sends and receives the announcements for all jobs of one lock manager.
pub(super) struct Announcements {
    locks: LockManager,
    /// The subscribed jobs, indexed by the hash of the job's key and a random subscription ID.
    jobs: Mutex<BTreeMap<(u32, u64), Sender<()>>>,
    /// Set once the task that polls the list is spawned.
    watcher: OnceLock<()>,
    /// The announcements that have yet to be written, each with a random ID and its job's hash.
    unwritten: Mutex<Vec<(u64, u32)>>,
    /// Held while writing the list. The next writer sends all pending entries in one batch.
    writer: Turns,
}

/// One job's subscription to its announcements.
pub(super) struct Subscription {
    announcements: Arc<Announcements>,
    id: (u32, u64),
    /// Changes when the job needs to read its state. Each receiver tracks what it has seen, so none
    /// can miss a wake-up or take it from another.
    pub(super) wake: Sender<()>,
}

impl Announcements {
    pub(super) fn of(locks: &LockManager) -> Arc<Announcements> {
        static ALL: Mutex<Vec<(u64, Weak<Announcements>)>> = Mutex::new(Vec::new());
        per_manager(&ALL, locks, || Announcements {
            locks: locks.clone(),
            jobs: Mutex::default(),
            watcher: OnceLock::new(),
            unwritten: Mutex::default(),
            writer: Turns::default(),
        })
    }

    /// Tells all replicas of `job` to read its state. Concurrent calls share their requests.
    pub(super) async fn announce(&self, job: &str, patience: Duration) -> Result<(), LockError> {
        let number = random::uuid().as_u64_pair().1;
        self.unwritten.lock().push((number, hash(job)));
        // Remove the entry if this call fails or is dropped, because no other caller needs it
        // written.
        let _entry = DropGuard::new((), |()| {
            self.unwritten.lock().retain(|(known, _)| *known != number);
        });

        // While we wait for our turn, another caller may write our entry as part of its own batch.
        let timer = self.locks.engine.watchdog.ensure_running()?;
        let _turn = self.writer.take(MAX_TURN, timer).await;
        if !contains(&self.unwritten.lock(), number) {
            return Ok(());
        }

        let batch = self.unwritten.lock().clone();
        let jobs: Vec<_> = batch.iter().map(|(_, job)| *job).collect();
        let max_bytes = self.locks.engine.capabilities(TRIGGERS_KEY).longest_result;
        let append = |list: &mut List| {
            list.append(&jobs, max_bytes, Seconds::now());
            Ok(())
        };
        let record = SharedValue::new(&self.locks, TRIGGERS_KEY, patience)?;
        record.change(Purpose::Progress, append).await?;

        let mut unwritten = self.unwritten.lock();
        unwritten.retain(|(number, _)| !contains(&batch, *number));
        ANNOUNCED.with(|announced| announced.notify_waiters());
        Ok(())
    }

    /// Subscribes to the announcements for `job`.
    pub(super) fn subscribe(self: Arc<Self>, job: &str) -> Subscription {
        let id = (hash(job), random::uuid().as_u64_pair().1);
        let wake = Sender::new(());
        self.jobs.lock().insert(id, wake.clone());
        Subscription {
            announcements: self,
            id,
            wake,
        }
    }

    /// Wakes the jobs whose entries are in `list` but not in `earlier`.
    fn wake(&self, earlier: Option<&List>, list: &List) {
        let (new, has_gap) = list.since(earlier);

        let jobs = self.jobs.lock();
        for &Announcement { job, .. } in new {
            for (_, wake) in jobs.range((job, 0)..=(job, u64::MAX)) {
                wake.send_replace(());
            }
        }
        if has_gap {
            jobs.values().for_each(|wake| wake.send_replace(()));
        }
    }
}

fn contains(announcements: &[(u64, u32)], number: u64) -> bool {
    announcements.iter().any(|(known, _)| *known == number)
}

impl Subscription {
    /// Starts polling for the lock manager's announcements, unless polling is disabled or another
    /// job has already started it.
    pub(super) fn start_polling(&self) -> Result<(), LockError> {
        let locks = &self.announcements.locks;
        let Some(interval) = locks.engine.defaults.trigger_poll else {
            return Ok(());
        };

        let runtime = locks.engine.watchdog.ensure_running()?;
        let record = SharedValue::new(locks, TRIGGERS_KEY, Duration::ZERO)?;

        // Use the watchdog's runtime, so that the task doesn't depend on any one job's runtime.
        self.announcements.watcher.get_or_init(|| {
            let announcements = Arc::downgrade(&self.announcements);
            let locks = locks.clone();
            task::spawn_on(runtime, async move {
                while task::panics(watch(&announcements, &locks, &record, interval)).await {}
            });
        });
        Ok(())
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.announcements.jobs.lock().remove(&self.id);
    }
}

/// Polls the list until the lock manager has no more jobs, or shuts down.
async fn watch(
    announcements: &Weak<Announcements>,
    locks: &LockManager,
    record: &SharedValue<List>,
    interval: Duration,
) {
    let announced = ANNOUNCED.with(Arc::clone);
    let polling = async {
        let mut earlier = None;
        let mut is_refused = false;
        let mut log = RetryLog::default();
        while announcements.strong_count() > 0 {
            // Call `notified` before the read, so that an announcement during the read isn't
            // missed.
            let (sent, is_announced) = (Time::now(), announced.notified());
            match (read_and_tidy(record).await, announcements.upgrade()) {
                (Ok(list), Some(announcements)) => {
                    announcements.wake(earlier.as_ref(), &list);
                    (earlier, is_refused) = (Some(list), false);
                }
                (Err(error), _) if !error.is_transient() && !is_refused => {
                    events::triggers_not_read(&error);
                    is_refused = true;
                }
                (Err(error @ LockError::Store { .. }), _) if error.is_transient() => {
                    let engine = &locks.engine;
                    log.failed(&engine.failures, engine.shown_keys, TRIGGERS_KEY, &error);
                }
                _ => {}
            }

            let interval = if clock::is_virtual() {
                VIRTUAL_INTERVAL
            } else if is_refused {
                SLOW_INTERVAL.max(interval)
            } else {
                interval
            };
            let pause = interval.saturating_sub(sent.age());
            let _ = tokio::time::timeout(pause, is_announced).await;
        }
    };
    select(pin!(locks.engine.closing()), boxed(polling)).await;
}

/// Reads the list. Creates it if it is missing, and shortens it after a burst of announcements.
async fn read_and_tidy(record: &SharedValue<List>) -> Result<List, LockError> {
    let list = record.read().await?.value.clone();

    let tidy = |list: &mut List| {
        list.tidy(Seconds::now());
        Ok(list.clone())
    };
    if !list.needs_tidying(Seconds::now()) {
        return Ok(list);
    }

    match record.change(Purpose::Progress, tidy).await {
        // Ignore a failure to shorten the list, because a long list still works.
        Err(_) if list.exists() => Ok(list),
        // Replicas that start together all try to create the list, and only one of them succeeds.
        Err(error) => {
            let found = record.seen().map(|seen| seen.value.clone());
            found.filter(List::exists).ok_or(error)
        }
        // Return the list as it was before it was shortened, because this lock manager might not
        // have seen the removed entries yet.
        Ok(tidied) => Ok(if list.exists() { list } else { tidied }),
    }
}
