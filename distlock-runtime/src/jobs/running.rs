//! A registry of the jobs in this process, used to warn of mistakes when a job starts.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Job;
use crate::Lease;
use crate::sync::Mutex;

/// The address of a lock manager's store, and the key of a job.
type JobId = (usize, String);

/// The number of running instances of each job.
static RUNNING: Mutex<BTreeMap<JobId, usize>> = Mutex::new(BTreeMap::new());

/// Counts a job as running until this is dropped.
pub(super) struct RunningGuard(JobId);

impl RunningGuard {
    /// Registers `job`. Warns if its key is in use, if it starts under a lock, or if its cron
    /// expression is ambiguous.
    pub(super) fn enter(job: &Job) -> RunningGuard {
        let id = (Arc::as_ptr(&job.locks.store()).addr(), job.name.clone());
        let count = *RUNNING
            .lock()
            .entry(id.clone())
            .and_modify(|count| *count += 1)
            .or_insert(1);

        if count > 1 {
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

        RunningGuard(id)
    }
}

impl Drop for RunningGuard {
    fn drop(&mut self) {
        let mut running = RUNNING.lock();
        if let Some(count) = running.remove(&self.0).filter(|count| *count > 1) {
            running.insert(self.0.clone(), count - 1);
        }
    }
}
