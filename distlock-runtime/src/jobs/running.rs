//! The registry of the jobs in this process.
//!
//! `stop_job` looks up jobs here, and each new job checks here whether its key is already in use. A
//! conflict with another program's job is detected from the job's state instead.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};

use tokio::task::JoinHandle;

use super::job::Job;
use super::status::PATIENCE;
use super::stop::StopSignal;
use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::base::task;
use crate::events::JobLog;
use crate::manager::scope::Scope;
use crate::{Lease, LockManager};

/// The jobs whose futures are still running, by key. A key can have several entries if several lock
/// managers schedule the job, or if a stopped job is still finishing a run after being replaced.
static RUNNING: LazyLock<Mutex<HashMap<String, Vec<Instance>>>> = LazyLock::new(Mutex::default);

/// The registry's entry for a job's future: its lock manager, the signal that stops it, and the
/// name of its function.
#[derive(Clone)]
struct Instance {
    locks: LockManager,
    stop: Arc<StopSignal>,
    function: &'static str,
}

/// # Start and stop jobs
impl LockManager {
    /// Spawns a scheduled job as a Tokio task.
    ///
    /// `job` is the future returned by a `#[scheduled]` function or by
    /// [`schedule`](crate::LockRequest::schedule). As soon as this method returns,
    /// [`stop_job`](Self::stop_job) can find the job, even if the task hasn't started yet.
    ///
    /// The job runs in the [scope](Self::scope) of this lock manager, and doesn't inherit any of
    /// the caller's locks. The task finishes after `stop_job` or a shutdown, or returns an error if
    /// the job can't start. Dropping the handle doesn't stop the task.
    ///
    /// A task can't borrow from its caller, so a scheduled method must take `self: Arc<Self>`
    /// instead of `&self`.
    ///
    /// If you wrap the job in an `async` block, don't await anything before the job. Until the job
    /// is polled, `stop_job` has no way of knowing its key.
    ///
    /// # Panics
    ///
    /// Panics if called outside a Tokio runtime, like `tokio::spawn`.
    pub fn spawn_job<F>(&self, job: F) -> JoinHandle<F::Output>
    where
        // The compiler quotes the next line, with its comment, if the job borrows a local variable.
        F: Future<Output: Send> + Send + 'static, // Instead of `&self`, use `self: Arc<Self>`.
    {
        let mut starting = Some(self.engine.jobs.starting.subscribe());
        let mut job = Box::pin(Scope::of_job(self.clone()).around(job));

        // The first poll registers the job. Leave that poll to the new task, so that the job
        // doesn't see the caller's locks or task-local values.
        task::spawn_with_handle(poll_fn(move |cx| {
            let _until_polled = starting.take();
            job.as_mut().poll(cx)
        }))
    }

    /// Stops scheduling the [job](crate::LockRequest::schedule) with the given key in this process.
    ///
    /// Returns `true` if this lock manager was scheduling the job. Start the job with
    /// [`spawn_job`](Self::spawn_job), because a job that you pass to `tokio::spawn` can't be found
    /// until its task has started.
    ///
    /// If a run is in progress, it is allowed to finish, and the job's future then returns
    /// `Ok(())`. This method doesn't wait for that run, so a job can stop itself. Once this method
    /// has returned, you can schedule the key again, even with a different schedule. The new job's
    /// runs wait for the old job's run to finish.
    ///
    /// Other replicas keep running the job. To remove the job permanently, call this method and
    /// then [`remove_job`](Self::remove_job) on each replica. `examples/tenant_jobs.rs` shows how
    /// to maintain a job for each row of a table.
    ///
    /// # Cancel safety
    ///
    /// A job whose task has started is stopped as soon as this future is first polled. If the job
    /// is writing its state, the future then waits up to 5 seconds for the write, so that the write
    /// can't undo a later `remove_job`.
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
    /// locks.remove_job("report:7").await?;
    /// job.await??; // waits for a run in progress
    /// # Ok(()) }
    /// ```
    #[doc(alias("unschedule", "cancel_job"))]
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

        // Limit how long this method waits for the job. The store may be down, the job's runtime
        // may be blocked, or the caller may be the very task that polls the job.
        let deadline = Time::after(PATIENCE);

        // A job can't be found until its task is first polled. Yield, so that a task that the
        // caller just passed to `tokio::spawn` has a chance to start on this thread.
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

    /// Returns this lock manager's registry entries for the job `key`.
    fn instances(&self, key: &str) -> Vec<Instance> {
        let mut jobs = RUNNING.lock().get(key).cloned().unwrap_or_default();
        jobs.retain(|job| job.locks.engine.number == self.engine.number);
        jobs
    }
}

/// Keeps a job in the registry until this is dropped.
pub(super) struct RunningGuard<'a>(&'a Job);

impl RunningGuard<'_> {
    /// Registers `job`. Warns if its key is in use, if it starts under a lock, or if its cron
    /// expression is ambiguous.
    pub(super) fn enter(job: &Job) -> RunningGuard<'_> {
        let is_duplicate = |other: &&Instance| {
            Arc::ptr_eq(&other.locks.store(), &job.locks.store()) && !other.stop.is_stopped()
        };

        let mut running = RUNNING.lock();
        let instances = running.entry(job.name.clone()).or_default();
        let duplicate = instances.iter().find(is_duplicate).map(|it| it.function);
        instances.push(Instance {
            locks: job.locks.clone(),
            stop: job.stop.clone(),
            function: job.traced_as,
        });
        drop(running);

        let known = &job.locks.engine.jobs.known_functions;
        known.lock().insert(job.function.clone());

        if duplicate == Some(job.traced_as) {
            job.log.advise(
                "this process already schedules this function with the same key, so the new call \
                 only waits for due times, and doesn't return until shutdown",
                "to run the job now, call `trigger_job` on the lock manager; if you want two \
                 jobs, give each job its own key",
            );
        } else if duplicate.is_some() {
            job.log.advise(
                "another job in this process has the same key, so only one of them runs when both \
                 are due",
                "give each job its own key; to make them exclude each other, schedule them with \
                 `lock_all([own, shared])`",
            );
        }

        if Lease::current().is_some() {
            job.log.advise(
                "a job was started inside a locked function or another job, so the outer function \
                 can't finish until shutdown",
                "spawn the job as a task of its own, with `spawn_job`, unless the function is a leader",
            );
        }

        if let Some(advice) = job.schedule.warning() {
            job.log
                .advise("the cron expression may not do what you expect", advice);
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

        // For a stopped job, `stop_job` already withdrew the gauges. Don't withdraw them again,
        // because a new job with the same key may be using them.
        if !job.stop.is_stopped() {
            job.log.withdraw_gauges();
        }
    }
}
