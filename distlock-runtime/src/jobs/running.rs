//! The registry of the jobs in this process. `stop_job` finds a job here, and a job that starts is
//! checked against the others.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};

use super::Job;
use super::status::PATIENCE;
use super::stop::StopSignal;
use crate::base::clock::Time;
use crate::base::sync::Mutex;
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

impl LockManager {
    /// Stops scheduling the [job](crate::LockRequest::schedule) with this key in this process.
    /// Returns whether this lock manager had the job. It has a job from the first poll of the job's
    /// future, so a task that was spawned a moment ago may not count yet.
    ///
    /// A run in progress finishes, and then the job's future returns `Ok(())`. This method doesn't
    /// wait for that run, so a job can stop itself. The key can be scheduled again at once, also with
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
    /// #[scheduled(key = "report:<tenant>", every = "1h", manager = locks)]
    /// async fn report(locks: LockManager, tenant: u64) -> Result<(), LockError> {
    ///     Ok(())
    /// }
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locks = LockManager::in_memory();
    /// let job = tokio::spawn(report(locks.clone(), 7));
    /// # while locks.job_status("report:7").await?.is_none() { tokio::task::yield_now().await }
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

        // This lets a job begin that the caller has just spawned on its own thread.
        if self.instances(&key).iter().all(|job| job.stop.is_stopped()) {
            tokio::task::yield_now().await;
        }

        let jobs = self.instances(&key);
        let mut had_job = false;
        for job in &jobs {
            had_job |= job.stop.stop();
        }

        if had_job {
            self.engine.has_stopped_a_job.store(true, Ordering::SeqCst);
            JobLog::new(None, &key, self.engine.shown_keys).withdraw_gauges();
        }

        // The wait is bounded, because the store may be down, or the caller may be the very task
        // that polls the job.
        let deadline = Time::after(PATIENCE);
        for job in &jobs {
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
                "spawn the job as a task of its own, unless the function is a leader",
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
