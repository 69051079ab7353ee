//! The state and the history of scheduled jobs.

use std::future::ready;
use std::time::Duration;

use distlock::{JobStatus, LockManager, Schedule};

use super::signed;

/// Runs a job that succeeds once, and then fails.
pub(super) async fn write(locks: &LockManager) {
    let mut outcomes = [Ok(())].into_iter();
    let outcome = || outcomes.next().unwrap_or_else(|| Err(signed("no paper")));
    run_until(locks, "report", often(), outcome, |job| {
        job.last_error.is_some()
    })
    .await;
}

#[cfg(not(before = "pauses"))]
pub(super) async fn write_paused(locks: &LockManager) {
    let has_run = |job: &JobStatus| job.last_success.is_some();
    run_until(locks, "cleanup", often(), || Ok(()), has_run).await;
    locks.pause_job("cleanup", None).await.unwrap();
}

#[cfg(not(before = "pauses"))]
pub(super) async fn write_cron(locks: &LockManager) {
    let weekly = Schedule::cron("0 2 * * mon", "Europe/Zurich").unwrap();
    run_until(locks, "payroll", weekly, || Ok(()), |_| true).await;
}

pub(super) fn often() -> Schedule {
    Schedule::every(Duration::from_secs(2))
}

/// Runs a job until its status satisfies `is_done`. Returns that status.
pub(super) async fn run_until(
    locks: &LockManager,
    key: &str,
    schedule: Schedule,
    mut outcome: impl FnMut() -> Result<(), String>,
    is_done: impl Fn(&JobStatus) -> bool,
) -> JobStatus {
    let job = locks.lock(key).schedule(schedule, |_| ready(outcome()));
    let done = async {
        loop {
            if let Some(status) = locks.job_status(key).await.unwrap().filter(&is_done) {
                return status;
            }
            // Wait before polling again.
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };

    tokio::select! {
        stopped = Box::pin(job) => panic!("the job has stopped: {stopped:?}"),
        status = done => status,
    }
}
