//! Runs a scheduled job. Every client runs its own scheduler for the same job.

use std::time::{Duration, UNIX_EPOCH};

use distlock::{JobRun, LockError, LockManager, Schedule};
use fastrand::Rng;
use harness::holders::{Kind, NotingPolls};
use serde_json::Value;

use super::bodies::{Work, Worker};
use crate::timestamp::Timestamp;

/// The lock key for the job as a whole. In addition, each scheduled run locks `<JOB>@<seconds>`,
/// and each manually triggered run locks `<JOB>@<milliseconds>`.
pub(crate) const JOB: &str = "job:0";

/// Runs the job once a second until the lock manager shuts down.
pub(super) async fn schedule(worker: Worker, mut random: Rng) {
    worker.journal.note(&worker.name, "call Scheduled 0");
    let job = |run| {
        // Make some runs long enough to need a lease renewal and to still be running when the next
        // run is due.
        let steps = if random.u8(..5) == 0 {
            random.u32(300..500)
        } else {
            random.u32(2..60)
        };
        // Give each run its own worker name, because a run may be dropped without recording its end
        // in the journal.
        run_once(
            Worker {
                name: format!("{}-{}", worker.name, Timestamp::now()),
                ..worker.clone()
            },
            run,
            steps,
        )
    };
    let schedule = worker
        .locks
        .lock(JOB)
        .schedule(Schedule::every(Duration::from_secs(1)), job);
    if let Err(error) = NotingPolls::of(schedule).await {
        worker.complain(&format!("seen its job stop: {error}"));
    }
}

/// Occasionally triggers the job or pauses it for a second, until the lock manager shuts down.
pub(super) async fn operate(locks: LockManager, mut random: Rng) {
    while locks
        .sleep(Duration::from_millis(random.u64(2_000..20_000)))
        .await
        .is_ok()
    {
        // Ignore errors, because triggering or pausing the job may fail during a fault. The checks
        // apply whether or not the request took effect.
        let _ = if random.bool() {
            locks.trigger_job(JOB).await.map(drop)
        } else {
            locks.pause_job(JOB, Some(Duration::from_secs(1))).await
        };
    }
}

/// Compares the job's old and new state, and returns the keys of the runs that are newly marked as
/// skipped.
pub(super) fn new_skips(old: Option<&str>, new: &str) -> Vec<String> {
    let skips = |record: &str| -> Vec<String> {
        let record: Value = serde_json::from_str(record).unwrap_or_default();
        let history = record["result"]["history"].as_array().into_iter().flatten();
        let skips = history.filter(|run| run["result"] == "skipped");
        let key = |run: &Value| format!("{JOB}@{}", run.get("trigger").unwrap_or(&run["due"]));
        skips.map(key).collect()
    };
    let known = skips(old.unwrap_or_default());
    let mut added = skips(new);
    added.retain(|key| !known.contains(key));
    added
}

async fn run_once(worker: Worker, run: JobRun, steps: u32) -> Result<(), LockError> {
    let due = run.due.duration_since(UNIX_EPOCH).unwrap_or_default();
    let key = if run.is_triggered {
        format!("{JOB}@{}", due.as_millis())
    } else {
        format!("{JOB}@{}", due.as_secs())
    };
    // Take the timestamp before checking the lease, so that it can't be later than the lease's
    // expiry.
    let began = Timestamp::now();
    run.lease.ensure_held()?;
    worker
        .journal
        .note_at(began, &worker.name, &format!("began {key}"));
    worker
        .work(
            Kind::Exclusive,
            &[JOB],
            &run.lease,
            Work {
                steps,
                writes: false,
                checks_lease: false,
            },
        )
        .await?;
    worker
        .journal
        .note(&worker.name, &format!("finished {key}"));
    Ok(())
}
