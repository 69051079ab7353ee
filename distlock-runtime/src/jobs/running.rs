//! The jobs that run in this process, to warn of one that is started in the wrong way.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Job;
use crate::Lease;
use crate::sync::Mutex;

/// The address of a lock manager's store, and the key of a job.
type JobId = (usize, String);

/// How often each job is running.
static RUNNING: Mutex<BTreeMap<JobId, usize>> = Mutex::new(BTreeMap::new());

/// Counts a job as running until this is dropped.
pub(super) struct RunningGuard(JobId);

impl RunningGuard {
    pub(super) fn enter(job: &Job) -> RunningGuard {
        let id = (
            Arc::as_ptr(&job.records.locks.store()).addr(),
            job.records.name.clone(),
        );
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
