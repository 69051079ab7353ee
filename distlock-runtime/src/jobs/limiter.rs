//! Limits how many steps the jobs of one lock manager perform concurrently, and decides their
//! order.
//!
//! A *step* is the start of a run, the end of a run, a registration, or a read of a job's state.
//! The job's function itself runs without a [`Permit`].
//!
//! Thousands of jobs may be due in the same second. If they all started at once, each of a job's
//! requests would queue behind the corresponding request of every other job, and under overload
//! every run would be too late. To avoid this, each step first waits for a permit, which puts no
//! load on the store. A step whose deadline passes during the wait gives up.
//!
//! Runs take priority over registrations. However, no job waits longer than 10 min to be
//! registered, and a job that becomes due is registered immediately. Until a job has been
//! registered, it doesn't catch up on a missed run, and a new job doesn't appear in the list of
//! jobs.
//!
//! # The limit
//!
//! The limit stays below the number of concurrent store requests that admission control allows, so
//! that the lock manager's other locks never queue behind jobs. On a low-bandwidth link, even that
//! many concurrent state writes would delay every request. The limit therefore shrinks while state
//! writes take much longer than the fastest write so far, and grows again otherwise.
//!
//! # Invariants
//!
//! - Whenever a step is waiting, all permits are in use and the `expire_permits` task is running.
//! - A permit counts against the limit for only a limited time. A step that is waiting for a held
//!   lock, or that isn't being polled, therefore can't keep other jobs from starting.

use std::collections::{BTreeMap, HashMap};
use std::mem::DropGuard;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{Either, select};
use tokio::sync::oneshot;

use super::per_manager::per_manager;
use super::time::Seconds;
use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::base::task;
use crate::events::JobLog;
use crate::{LockError, LockManager};

/// The maximum number of concurrent steps, if the store has no admission control.
const DEFAULT_MAX_STEPS: usize = 128;

/// The number of concurrent steps that is allowed before the first state write has been timed.
const INITIAL_STEPS: usize = 16;

const MIN_STEPS: usize = 4;

/// The concurrency limit is stored in units of `1 / FRACTIONS` of a step, so that it can change
/// gradually.
const FRACTIONS: usize = 4;

/// A write is considered slow if it takes longer than twice the fastest write plus this tolerance.
const TOLERANCE: Duration = Duration::from_millis(100);

/// A write that takes longer than this was delayed by an outage, so it says nothing about the
/// store's normal speed.
const MAX_NORMAL_WRITE: Duration = Duration::from_secs(2);

/// The minimum interval between overload warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The order in which waiting steps receive permits. Steps with equal priority are served in FIFO
/// order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    /// The start of a triggered run, or any step whose priority was raised after a long wait.
    Urgent,
    /// A step of a job that was woken to read its state, for example after an operator's trigger.
    Woken,
    /// The start of a scheduled run.
    Due {
        /// The last due time for which the job received a permit in time to start. The job with the
        /// oldest `last_turn` goes first, so no job starves.
        last_turn: Seconds,
        /// Whether the job last ran on another replica. Each replica first starts the jobs that it
        /// ran last time, because it has their states cached. As a result, replicas rarely compete
        /// for a job until all jobs have started.
        is_foreign: bool,
        /// A random tiebreaker, so that replicas start otherwise equal jobs in different orders.
        draw: u32,
    },
    /// The end of a run, which saves its outcome.
    End,
    /// Checking on another replica's run, or recording a skip.
    Idle,
    /// The registration of a job that isn't due yet.
    Registration,
}

/// The adaptive concurrency limiter for the steps of one lock manager.
pub(super) struct StepLimiter {
    locks: LockManager,
    steps: Mutex<Steps>,
}

struct Steps {
    /// The counter that generates IDs for waiters and permits.
    next: u64,
    waiting: BTreeMap<(Priority, u64), oneshot::Sender<Permit>>,
    /// The permits that count against the limit. Maps each permit's ID to when it was issued.
    in_progress: HashMap<u64, Time>,
    limit: Limit,
    has_expiry_task: bool,
    last_warning: Option<Time>,
}

/// The adaptive limit on the steps in progress.
struct Limit {
    /// The current limit in steps, multiplied by [`FRACTIONS`].
    current: usize,
    max_steps: usize,
    /// The duration of the fastest state write so far.
    fastest: Option<Duration>,
    has_been_slow: bool,
}

/// Permission to perform one step. The default value is an empty permit, for a step that doesn't
/// wait for its turn.
#[derive(Default)]
pub(super) struct Permit(Option<(Arc<StepLimiter>, u64)>);

impl StepLimiter {
    /// Returns a lock manager's limiter. `key` is the key of any of its jobs.
    pub(super) fn of(locks: &LockManager, key: &str) -> Arc<StepLimiter> {
        static ALL: Mutex<Vec<(u64, Weak<StepLimiter>)>> = Mutex::new(Vec::new());
        per_manager(&ALL, locks, || {
            let shard = locks.engine.capabilities(key).shard;
            let max_steps = shard.map_or(DEFAULT_MAX_STEPS, |shard| shard.max_in_flight / 4 * 3);

            let steps = Steps {
                next: 0,
                waiting: BTreeMap::new(),
                in_progress: HashMap::new(),
                limit: Limit::new(max_steps),
                has_expiry_task: false,
                last_warning: None,
            };
            StepLimiter {
                locks: locks.clone(),
                steps: Mutex::new(steps),
            }
        })
    }

    /// Waits for a permit. Returns `None` if there is none within `time`.
    ///
    /// # Errors
    ///
    /// [`LockError::ShuttingDown`] as soon as a shutdown begins.
    pub(super) async fn enter(
        self: &Arc<Self>,
        priority: Priority,
        time: Duration,
    ) -> Result<Option<Permit>, LockError> {
        let (sender, permit) = oneshot::channel();
        let _waiter = {
            let mut steps = self.steps.lock();
            if steps.waiting.is_empty() && steps.has_room() {
                return Ok(Some(self.permit(&mut steps)));
            }

            let place = (priority, steps.number());
            steps.waiting.insert(place, sender);
            DropGuard::new(place, |place| _ = self.steps.lock().waiting.remove(&place))
        };

        self.start_expiry_task()?;
        match select(permit, pin!(self.locks.sleep(time))).await {
            Either::Left((permit, _)) => Ok(permit.ok()),
            Either::Right((slept, _)) => slept.map(|()| None),
        }
    }

    /// Waits for a permit, raising the priority to `Urgent` after `patience`. Returns an empty
    /// permit if a shutdown interrupts the wait.
    pub(super) async fn enter_soon(
        self: &Arc<Self>,
        priority: Priority,
        patience: Duration,
    ) -> Permit {
        let permit = match self.enter(priority, patience).await {
            Ok(None) => self.enter(Priority::Urgent, Duration::MAX).await,
            entered => entered,
        };
        permit.ok().flatten().unwrap_or_default()
    }

    /// Adjusts the limit based on how long a state write took.
    pub(super) fn observe(self: &Arc<Self>, write_time: Duration) {
        self.change(|steps| steps.limit.observe(write_time));
    }

    /// Logs a rate-limited warning that a job missed a due time while waiting for a permit.
    pub(super) fn warn_of_overload(&self, job: &JobLog) {
        let mut steps = self.steps.lock();
        if steps
            .last_warning
            .is_none_or(|time| time.age() >= WARNING_INTERVAL)
        {
            steps.last_warning = Some(Time::now());

            // The application's log subscriber must not run under the mutex.
            drop(steps);
            job.overloaded();
        }
    }

    fn permit(self: &Arc<Self>, steps: &mut Steps) -> Permit {
        let number = steps.number();
        steps.in_progress.insert(number, Time::now());
        Permit(Some((self.clone(), number)))
    }

    /// Applies `change`, and then gives the free permits to the first waiters.
    fn change(self: &Arc<Self>, change: impl FnOnce(&mut Steps)) {
        let mut granted = Vec::new();
        let mut steps = self.steps.lock();
        change(&mut steps);

        while steps.has_room()
            && let Some((_, waiter)) = steps.waiting.pop_first()
        {
            granted.push((waiter, self.permit(&mut steps)));
        }

        // Unlock before sending. If a waiter has just left, its permit is dropped here, and
        // dropping a permit locks the mutex again.
        drop(steps);
        for (waiter, permit) in granted {
            let _ = waiter.send(permit);
        }
    }

    fn start_expiry_task(self: &Arc<Self>) -> Result<(), LockError> {
        let runtime = self.locks.engine.watchdog.ensure_running()?;
        if !std::mem::replace(&mut self.steps.lock().has_expiry_task, true) {
            // Use the watchdog's runtime, so that the task doesn't depend on any one job's runtime.
            let limiter = self.clone();
            task::spawn_on(runtime, async move {
                while task::panics(limiter.expire_permits()).await {}
            });
        }
        Ok(())
    }

    /// Expires old permits so that they stop counting against the limit. Runs until no step is
    /// waiting.
    async fn expire_permits(self: &Arc<Self>) {
        let mut is_needed = true;
        while is_needed {
            let max_age = self.steps.lock().limit.max_step_time();
            tokio::time::sleep(max_age / 2).await;

            self.change(|steps| {
                steps.in_progress.retain(|_, since| since.age() < max_age);
                is_needed = !steps.waiting.is_empty();
                steps.has_expiry_task = is_needed;
            });
        }
    }
}

impl Steps {
    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    fn has_room(&self) -> bool {
        self.in_progress.len() < self.limit.steps()
    }
}

impl Limit {
    fn new(max_steps: usize) -> Limit {
        let max_steps = max_steps.clamp(1, usize::MAX / (2 * FRACTIONS));
        Limit {
            current: INITIAL_STEPS.min(max_steps) * FRACTIONS,
            max_steps,
            fastest: None,
            has_been_slow: false,
        }
    }

    fn steps(&self) -> usize {
        self.current / FRACTIONS
    }

    /// Adjusts the limit after one write. With a limit of `n` steps, `n` slow writes halve the
    /// limit, and `n` fast writes raise it by a quarter. Until the first slow write, `n` fast
    /// writes double it.
    fn observe(&mut self, write_time: Duration) {
        let min = MIN_STEPS.min(self.max_steps) * FRACTIONS;
        let fastest = self.fastest.map_or(write_time, |time| time.min(write_time));
        self.fastest = Some(fastest);

        if write_time <= 2 * fastest + TOLERANCE {
            let growth = if self.has_been_slow { 1 } else { FRACTIONS };
            self.current = (self.current + growth).min(self.max_steps * FRACTIONS);
        } else if self.current > min {
            self.has_been_slow = true;
            self.current = (self.current - FRACTIONS / 2).max(min);
        } else {
            // The limit is already at its minimum, so our own steps can't be causing the delay. The
            // store itself must have become slower, so use this write as the new baseline.
            self.fastest = Some(write_time.min(MAX_NORMAL_WRITE));
        }
    }

    /// Returns how long a permit counts against the limit. This allows for four slow requests:
    /// three to start a run, and one to retry after a conflict.
    fn max_step_time(&self) -> Duration {
        4 * (2 * self.fastest.unwrap_or(TOLERANCE) + TOLERANCE)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some((limiter, number)) = &self.0 {
            limiter.change(|steps| _ = steps.in_progress.remove(number));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_adapts_to_write_latency() {
        let mut limit = Limit::new(192);
        let mut steps_after = |writes, millis| {
            (0..writes).for_each(|_| limit.observe(Duration::from_millis(millis)));
            limit.steps()
        };
        // High latency alone only means that the store is far away, not that it is overloaded.
        assert_eq!(steps_after(16, 200), 32);
        assert_eq!(steps_after(500, 300), 192);
        assert_eq!(steps_after(192, 900), 96);
        assert_eq!(steps_after(96, 300), 120);
        // If even the smallest limit doesn't reduce latency, the store must have moved further
        // away.
        assert_eq!(steps_after(232, 900), MIN_STEPS);
        assert_eq!(steps_after(1_000, 900), 192);
    }
}
