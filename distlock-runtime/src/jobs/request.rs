//! `LockRequest::schedule`, with which every job begins.

use std::any::type_name_of_val;
use std::fmt::Display;

use super::JobRun;
use super::job::Job;
use super::schedule::Schedule;
use crate::manager::scope;
use crate::types::options::Origin;
use crate::{LockError, LockRequest, events};

/// # Scheduled jobs
impl LockRequest {
    /// Runs `job` at each due time of `schedule`, until the lock manager [shuts
    /// down](crate::LockManager::shutdown) or [stops the job](crate::LockManager::stop_job).
    /// Of all processes that call this with the same key, one
    /// runs each due time. Each run holds the key's lock, and no run follows a run with a later due
    /// time, unless a clock is set back. The attribute `scheduled` does the same for a function.
    ///
    /// A run that a crash, a lost lock or a shutdown has interrupted is repeated before a later one
    /// starts. It is skipped and reported instead if [`start_within`](Schedule::start_within) is
    /// over, if the job is paused, or if it was revoked after its next due time.
    ///
    /// An `Err`, a panic or the end of [`max_hold`](Self::max_hold) is a failed attempt, and the
    /// schedule goes on. The error's text is logged and saved. An `Err` during a shutdown counts as
    /// an interruption.
    ///
    /// With `lock_all`, the first key names the job, and its runs hold all keys. If two jobs have
    /// one key, only one runs at a due time of both, and distlock warns if their functions differ, or
    /// one process has both. Between due times, the jobs of a lock manager share one request a second,
    /// to learn of triggers. The builder's
    /// [`trigger_poll`](crate::LockManagerBuilder::trigger_poll) changes that. If more jobs are due
    /// than a replica can start, they take turns, and the rest is skipped.
    ///
    /// `max_hold` also ends the lock of a run that blocks its thread. Such a run can't be stopped.
    /// While its process lives, another replica skips it, and goes on twice the `ttl` after the
    /// next due time.
    ///
    /// After a change of schedule, a missed run is made up for only if it was due under the old
    /// schedule, too. While two schedules or sets of time zone rules run side by side, the due
    /// times of both count.
    ///
    /// If the replica with the fastest clock leaves, the others go on after a period and 5 s, also
    /// with earlier due times that have never run. A replica whose clock is set back warns, and
    /// goes on from the new time within a period or a minute. After a restart, a last run that is
    /// up to an hour in the future delays the job by a period and 5 s.
    ///
    /// # Errors
    ///
    /// Only those that each run would repeat: [`LockError::InvalidKey`],
    /// [`LockError::InvalidOption`] (also for `wait`, `retry`, `min_hold`, `watchdog(false)`,
    /// shared locks and Redlock), and errors that show that something else uses the job's keys.
    /// They are logged, too. Failures of the store are only logged.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a running job is dropped, too, and another process runs its due
    /// time. To let the run finish, call [`stop_job`](crate::LockManager::stop_job) instead.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{LockError, LockManager, Schedule};
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locks = LockManager::in_memory();
    /// let hourly = Schedule::every(Duration::from_secs(3_600)).attempts(3);
    /// let job = locks.spawn_job(locks.lock("report").schedule(hourly, |run| async move {
    ///     println!("writing the report that was due at {:?}", run.due);
    ///     Ok::<_, LockError>(())
    /// }));
    /// locks.shutdown(Duration::from_secs(10)).await;
    /// job.await??;
    /// # Ok(()) }
    /// ```
    pub async fn schedule<F, E>(
        self,
        schedule: Schedule,
        mut job: impl FnMut(JobRun) -> F,
    ) -> Result<(), LockError>
    where
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        // Without the attribute, the type of a closure names the function that contains it.
        let of_closure = type_name_of_val(&job).trim_end_matches("::{{closure}}");
        let traced_as = self.options.job().unwrap_or(of_closure);

        let work = |run| {
            let future = job(run);
            async { future.await.map_err(|error| format!("{error:#}")) }
        };

        // The request may have been made before a test tool began to watch.
        let request = LockRequest {
            engine: scope::intercepted(self.engine),
            options: self.options.made_by(Origin::Job),
            ..self
        };

        let (function, shown) = (request.options.job(), request.engine.shown_keys);
        let key = request.keys.first().cloned();
        let log = |error: &_| events::job_not_scheduled(function, key.as_deref(), shown, error);

        let job = Job::new(request, schedule, traced_as).inspect_err(log)?;
        Box::pin(job.run(work)).await.inspect_err(log)
    }
}
