//! Formats jobs as text and tables.
//!
//! `table` escapes its cells. The other strings that this module returns aren't escaped.

use std::time::SystemTime;

use distlock::{JobOutcome, JobPause, JobRunStatus, JobStatus};

use crate::output::{brief, or_unknown, table, timestamp, with_heading};
use crate::problem::Problem;
use crate::quoting::quoted;

/// Formats the table that `list --jobs` prints.
pub(super) fn list(jobs: &[JobStatus]) -> String {
    let row = |job: &JobStatus| {
        [
            quoted(&job.key),
            job.schedule.clone(),
            next_due(job),
            state(job),
            last_run(job),
        ]
    };
    with_heading(
        ["JOB", "SCHEDULE", "NEXT DUE", "STATE", "LAST RUN"],
        jobs.iter().map(row),
    )
}

/// Returns the section of `show` for a job.
pub(crate) fn job(job: &JobStatus) -> String {
    let rows = [
        ("schedule", job.schedule.clone()),
        ("state", state(job)),
        ("next due", next_due(job)),
        ("last run", last_run(job)),
        ("last success", or_never(job.last_success)),
    ];
    let pause = job.pause.as_ref().map(|pause| {
        let since = or_unknown(timestamp(Some(pause.since)));
        ("paused", format!("by {} at {since}", pause.owner))
    });
    let rows = rows.into_iter().chain(pause);
    let summary = table(rows.map(|(name, value)| [name.to_owned(), value]));

    let open = job.queued.iter().chain(&job.running);
    let runs: Vec<_> = open.chain(&job.history).map(history_row).collect();
    if runs.is_empty() {
        return format!("\n{summary}");
    }

    let heading = ["DUE", "STARTED", "TOOK", "REPLICA", "OUTCOME"];
    format!("\n{summary}\n{}", with_heading(heading, runs))
}

fn history_row(run: &JobRunStatus) -> [String; 5] {
    let has_started = !matches!(run.outcome, JobOutcome::Queued | JobOutcome::Skipped);
    let if_started = |value| {
        if has_started {
            or_unknown(value)
        } else {
            "-".to_owned()
        }
    };

    let remark = match run {
        _ if run.is_triggered => " (triggered)".to_owned(),
        JobRunStatus { count: 2.., .. } => format!(" ({} due times)", run.count),
        JobRunStatus { attempt: 2.., .. } => format!(" (attempt {})", run.attempt),
        _ => String::new(),
    };

    [
        or_unknown(timestamp(Some(run.due))),
        if_started(timestamp(run.start)),
        if_started(run.duration.map(brief)),
        if_started(run.owner.clone()),
        format!("{}{remark}{}", run.outcome.as_str(), reason(run)),
    ]
}

/// Describes the job's state: whether it has a problem, is paused, or has an unfinished run.
/// Returns `idle` if none of these apply.
pub(crate) fn state(job: &JobStatus) -> String {
    let parts = [
        Problem::of_job(job).map(|problem| problem.name().to_uppercase()),
        job.pause.as_ref().map(pause),
        job.running.as_ref().map(progress),
        will_be_retried(job).then(|| "to be retried".to_owned()),
        is_interrupted(job).then(|| "interrupted".to_owned()),
        job.queued.is_some().then(|| "triggered".to_owned()),
    ];

    let parts: Vec<_> = parts.into_iter().flatten().collect();
    if parts.is_empty() {
        "idle".to_owned()
    } else {
        parts.join(", ")
    }
}

fn will_be_retried(job: &JobStatus) -> bool {
    let is_idle = job.problem.is_none() && job.pause.is_none() && job.running.is_none();
    is_idle && job.last_error.is_some()
}

/// Returns whether the last run was interrupted and is waiting for a replica to repeat it.
fn is_interrupted(job: &JobStatus) -> bool {
    let last = job.history.first().map(|run| run.outcome);
    job.running.is_none() && last == Some(JobOutcome::Interrupted)
}

pub(super) fn pause(pause: &JobPause) -> String {
    let until = timestamp(pause.until).unwrap_or_else(|| "resumed".to_owned());
    format!("paused until {until}")
}

/// Describes a run in progress.
pub(super) fn progress(run: &JobRunStatus) -> String {
    let time = or_unknown(run.duration.map(brief));
    format!("running for {time} on {}", or_unknown(run.owner.clone()))
}

/// Describes what happened to a run that is no longer queued. The result completes a sentence that
/// starts with "the run".
pub(super) fn predicate(run: &JobRunStatus) -> String {
    let owner = or_unknown(run.owner.clone());
    let time = or_unknown(run.duration.map(brief));
    match run.outcome {
        JobOutcome::Running => format!("started on {owner}"),
        JobOutcome::Succeeded => format!("succeeded on {owner} after {time}"),
        JobOutcome::Failed => format!("failed on {owner} after {time}{}", reason(run)),
        JobOutcome::Interrupted => {
            format!(
                "was interrupted on {owner}; it is normally repeated if a replica is available \
                 within an hour of the trigger"
            )
        }
        JobOutcome::Skipped => format!("has no recorded outcome{}", reason(run)),
        outcome => format!("is {}", outcome.as_str()),
    }
}

fn reason(run: &JobRunStatus) -> String {
    let reason = run.reason.as_ref().map(|reason| format!(": {reason}"));
    reason.unwrap_or_default()
}

pub(super) fn next_due(job: &JobStatus) -> String {
    or_unknown(job.next_due_date.clone())
}

fn last_run(job: &JobStatus) -> String {
    if job.last_due.is_none() {
        return or_never(None);
    }

    let outcome = job
        .last_error
        .as_ref()
        .map_or("succeeded".to_owned(), |error| format!("failed: {error}"));
    let (due, end) = (or_never(job.last_due), or_never(job.last_end));
    format!("due {due}, ended {end}, {outcome}")
}

fn or_never(time: Option<SystemTime>) -> String {
    timestamp(time).unwrap_or_else(|| "never".to_owned())
}
