//! The registry of the jobs in this process. `stop_job` finds a job here, and a job that starts is
//! checked against the others. Only a job's state shows that another program has the same key.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};

use tokio::task::JoinHandle;

use super::job::Job;
use super::state::State;
use super::status::PATIENCE;
use super::stop::StopSignal;
use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::base::task;
use crate::events::JobLog;
use crate::{Lease, LockManager};

/// The jobs whose futures haven't ended, by their key. A key has several while a stopped job
/// finishes its run beside its successor, or if several lock managers have the job.
static RUNNING: LazyLock<Mutex<HashMap<String, Vec<Instance>>>> = LazyLock::new(Mutex::default);

/// The registry's entry for a job's future: its lock manager, and the signal that stops it.
#[derive(Clone)]
struct Instance {
    locks: LockManager,
    stop: Arc<StopSignal>,
}

/// # Start and stop jobs
impl LockManager {
    /// Spawns the future of a `#[scheduled]` function, or of [`schedule`](crate::LockRequest::schedule),
    /// as a Tokio task. From then on, [`stop_job`](Self::stop_job) finds the job, even if the task
    /// hasn't begun yet.
    ///
    /// The job has this lock manager in [scope](Self::scope), and inherits no lock of its caller. The
    /// task ends after `stop_job` or a shutdown, or with an error if the job can't start. Dropping the
    /// handle doesn't end it.
    ///
    /// If you wrap the job in an `async` block, await nothing before it. `stop_job` couldn't know its
    /// key during that wait.
    ///
    /// # Panics
    ///
    /// Panics outside of a Tokio runtime, as `tokio::spawn` does.
    pub fn spawn_job<F>(&self, job: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let mut starting = Some(self.engine.jobs.starting.subscribe());
        let mut job = Box::pin(self.scope(job));

        // The first poll registers the job. It belongs in the new task, where the caller's locks and
        // task-local values are out of sight.
        task::spawn_with_handle(poll_fn(move |cx| {
            let _until_polled = starting.take();
            job.as_mut().poll(cx)
        }))
    }

    /// Stops scheduling the [job](crate::LockRequest::schedule) with this key in this process.
    /// Returns whether this lock manager had the job. Start the job with
    /// [`spawn_job`](Self::spawn_job), because a task of `tokio::spawn` counts only once it has begun.
    ///
    /// A run in progress finishes, and then the job's future returns `Ok(())`. This method doesn't
    /// wait for that run, so a job can stop itself. The key can be scheduled again once this has returned, also with
    /// another schedule, and the new job's runs wait for the old one's.
    ///
    /// Other replicas go on. To remove the job for good, call this and then [`forget`](Self::forget) on
    /// each replica. `examples/tenant_jobs.rs` keeps a job for each row of a table.
    ///
    /// # Cancel safety
    ///
    /// A job that has begun is stopped at the first poll. The future then waits for up to 5 seconds if the job is
    /// writing its state, so that the write can't undo a `forget` that follows.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{LockError, LockManager, scheduled};
    ///
    /// #[scheduled(key = "report:<tenant>", every = "1h")]
    /// async fn report(tenant: u64) -> Result<(), LockError> {
    ///     Ok(())
    /// }
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locks = LockManager::in_memory();
    /// let job = locks.spawn_job(report(7));
    ///
    /// // Later, the tenant leaves.
    /// assert!(locks.stop_job("report:7").await);
    /// locks.forget("report:7").await?;
    /// job.await??; // waits for a run in progress
    /// # Ok(()) }
    /// ```
    #[doc(alias("unschedule", "cancel_job", "remove_job"))]
    pub async fn stop_job(&self, key: impl Into<String>) -> bool {
        let key = key.into();

        let stop_all = || {
            let mut had_job = false;
            for job in self.instances(&key) {
                had_job |= job.stop.stop();
            }

            if had_job {
                self.engine
                    .jobs
                    .has_stopped_one
                    .store(true, Ordering::SeqCst);
                JobLog::new(None, &key, self.engine.shown_keys).withdraw_gauges();
            }
            had_job
        };

        let has_starting_jobs = !self.engine.jobs.starting.is_closed();
        let mut had_job = stop_all();

        // The waits are bounded, because the store may be down, the job's runtime may be blocked, or the
        // caller may be the very task that polls the job.
        let deadline = Time::after(PATIENCE);

        // A task doesn't tell its key before its first poll. Yielding lets a task begin that the caller
        // has just passed to `tokio::spawn` on its own thread.
        if has_starting_jobs || !had_job {
            tokio::task::yield_now().await;
            let all_begun = self.engine.jobs.starting.closed();
            let _ = self.engine.until(deadline, all_begun).await;
            had_job |= stop_all();
        }

        for job in self.instances(&key) {
            let _ = self.engine.until(deadline, job.stop.changes_ended()).await;
        }

        had_job
    }

    /// Returns this lock manager's futures of the job `key`.
    fn instances(&self, key: &str) -> Vec<Instance> {
        let mut jobs = RUNNING.lock().get(key).cloned().unwrap_or_default();
        jobs.retain(|job| job.locks.engine.number == self.engine.number);
        jobs
    }
}

impl Job {
    /// Warns if the job's `state` names a function that this lock manager has never scheduled. Each
    /// such function gets one warning, however many keys it shares.
    ///
    /// Each start overwrites the function in the state, so a moved one is soon forgotten.
    pub(super) fn warn_of_other_program(&self, state: &State) {
        let Some(other) = &state.function else {
            return;
        };
        // The key of a removed job is free for another program.
        if *other == self.function || !state.is_job() {
            return;
        }

        let known = &self.locks.engine.jobs.known_functions;
        let is_new = known.lock().insert(other.clone());
        if is_new {
            self.log.shared_key(&self.function, other);
        }
    }
}

/// Keeps a job in the registry until this is dropped.
pub(super) struct RunningGuard<'a>(&'a Job);

impl RunningGuard<'_> {
    /// Registers `job`. Warns if its key is in use, if it starts under a lock, or if its cron
    /// expression is ambiguous.
    pub(super) fn enter(job: &Job) -> RunningGuard<'_> {
        let is_duplicate = |other: &Instance| {
            Arc::ptr_eq(&other.locks.store(), &job.locks.store()) && !other.stop.is_stopped()
        };

        let mut running = RUNNING.lock();
        let instances = running.entry(job.name.clone()).or_default();
        let has_duplicate = instances.iter().any(is_duplicate);
        instances.push(Instance {
            locks: job.locks.clone(),
            stop: job.stop.clone(),
        });
        drop(running);

        let known = &job.locks.engine.jobs.known_functions;
        known.lock().insert(job.function.clone());

        if has_duplicate {
            job.log.advise(
                "another job of this process has the same key, so only one of them runs at a due \
                 time of both",
                "give each job its own key; to make them exclude each other, schedule them with \
                 `lock_all([own, shared])`",
            );
        }

        if Lease::current().is_some() {
            job.log.advise(
                "a job was started inside a locked function or another job, which can't end before \
                 the shutdown",
                "spawn the job as a task of its own, with `spawn_job`, unless the function is a leader",
            );
        }

        if let Some(advice) = job.schedule.warning() {
            job.log
                .advise("the cron expression may not mean what it seems to", advice);
        }

        RunningGuard(job)
    }
}

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        let job = self.0;

        let mut running = RUNNING.lock();
        let mut others = running.remove(&job.name).unwrap_or_default();
        others.retain(|other| !Arc::ptr_eq(&other.stop, &job.stop));
        if !others.is_empty() {
            running.insert(job.name.clone(), others);
        }
        drop(running);

        // `stop_job` has withdrawn the gauges, which may be a successor's by now.
        if !job.stop.is_stopped() {
            job.log.withdraw_gauges();
        }
    }
}
