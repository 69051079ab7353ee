//! Formats jobs as JSON.
//!
//! Scripts rely on these field names, so fields may be added but never renamed or removed.

use distlock::{JobPause, JobRunStatus, JobStatus};
use serde_json::{Value, json};

use crate::output::timestamp;
use crate::problem::Problem;

pub(crate) fn job(job: &JobStatus) -> Value {
    json!({
        "key": job.key,
        "problem": Problem::of_job(job).map(Problem::name),
        "schedule": job.schedule,
        "next_due": timestamp(job.next_due),
        "next_due_date": job.next_due_date,
        "overdue": job.is_overdue,
        "hanging": job.is_hanging,
        "paused": job.pause.is_some(),
        "pause": job.pause.as_ref().map(pause),
        "running": job.running.as_ref().map(run),
        "queued": job.queued.as_ref().map(run),
        "history": job.history.iter().map(run).collect::<Value>(),
        "last_due": timestamp(job.last_due),
        "last_end": timestamp(job.last_end),
        "last_error": job.last_error,
        "last_success": timestamp(job.last_success),
    })
}

pub(super) fn run(run: &JobRunStatus) -> Value {
    json!({
        "due": timestamp(Some(run.due)),
        "attempt": run.attempt,
        "triggered": run.is_triggered,
        "outcome": run.outcome.as_str(),
        "owner": run.owner,
        "start": timestamp(run.start),
        "duration_ms": run.duration.and_then(|time| u64::try_from(time.as_millis()).ok()),
        "reason": run.reason,
        "count": run.count,
    })
}

fn pause(pause: &JobPause) -> Value {
    json!({
        "owner": pause.owner,
        "since": timestamp(Some(pause.since)),
        "until": timestamp(pause.until),
    })
}
