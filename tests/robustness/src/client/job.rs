//! A scheduled job, of which each client is a replica.

use std::time::{Duration, UNIX_EPOCH};

use distlock::{JobRun, LockError, Schedule};
use fastrand::Rng;
use harness::holders::{Kind, NotingPolls, now};

use super::bodies::{Work, Worker};

/// The job's own lock. The lock of a due time is `<JOB>@<seconds>`.
pub(crate) const JOB: &str = "job:0";

/// Runs the job each second, until the lock manager shuts down.
pub(super) async fn schedule(worker: Worker, mut random: Rng) {
    worker.journal.note(&worker.name, "call Scheduled 0");
    let job = |run| {
        // Some runs outlast the next due time, and their lease.
        let steps = if random.u8(..5) == 0 {
            random.u32(300..500)
        } else {
            random.u32(2..60)
        };
        // A run may be dropped without a line in the journal, so each has a name of its own.
        run_once(
            Worker {
                name: format!("{}-{}", worker.name, now()),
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

async fn run_once(worker: Worker, run: JobRun, steps: u32) -> Result<(), LockError> {
    let key = format!(
        "{JOB}@{}",
        run.due
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs()
    );
    // The clock is read first, so the stamp lies within the lease.
    let began = now();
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
                looks: false,
            },
        )
        .await?;
    worker
        .journal
        .note(&worker.name, &format!("finished {key}"));
    Ok(())
}
