//! Formats the overview. Each section and each cell has a limit, so that it fits one screen however
//! much the store has.

use distlock::{Doubt, JobOutcome, JobRunStatus, JobStatus, LockStatus};

use super::{Overview, held_since};
use crate::escape::printable;
use crate::jobs::text::{problem, state};
use crate::output::{age, quoted, with_heading};
use crate::target::Target;

const MAX_DOUBTS: usize = 3;

/// The number of rows for jobs. They also get the rows that locks and doubts leave.
const MAX_ROWS: usize = 18;

const MAX_KEY_CHARS: usize = 36;
const MAX_NAME_CHARS: usize = 28;
const MAX_STATE_CHARS: usize = 56;

const LEGEND: &str =
    "+ succeeded   T succeeded after a trigger   F failed   ! interrupted   . skipped";

pub(super) fn overview(target: &Target, overview: &Overview) -> String {
    let used = overview.longest.len() + overview.doubts.len().min(MAX_DOUBTS);
    let sections = [
        format!("{target}\n{}\n", verdict(overview)),
        locks(overview),
        doubts(&overview.doubts),
        jobs(&overview.jobs, MAX_ROWS - used),
    ];
    sections.join("\n")
}

fn verdict(overview: &Overview) -> String {
    let kinds = [
        ("in doubt", "key is in doubt", "keys are in doubt"),
        ("hangs", "job hangs", "jobs hang"),
        ("overdue", "job is overdue", "jobs are overdue"),
        ("failed", "job has failed", "jobs have failed"),
    ];
    let mut parts = Vec::new();
    for (kind, one, many) in kinds {
        match overview.problems().filter(|found| found.1 == kind).count() {
            0 => {}
            count => parts.push(counted(count, one, many)),
        }
    }
    if overview.held == 0 && overview.doubts.is_empty() && overview.jobs.is_empty() {
        "Nothing was found. If you expected something, check the store and the prefix.".to_owned()
    } else if parts.is_empty() {
        "Nothing needs a person.".to_owned()
    } else {
        format!("NEEDS A PERSON: {}", parts.join(", "))
    }
}

fn locks(overview: &Overview) -> String {
    let count = counted(overview.held, "lock is held", "locks are held");
    if overview.held == 0 {
        return count + "\n";
    }
    let row = |lock: &LockStatus| {
        let holders = lock.holders.iter().map(|holder| &holder.owner);
        let waiters = lock.waiters.iter().map(|waiter| &waiter.owner);
        [
            key(&lock.key),
            age(held_since(lock)),
            names(holders),
            names(waiters),
        ]
    };
    let heading = ["LONGEST HOLDS", "HELD FOR", "HOLDER", "WAITING PROCESSES"];
    let table = with_heading(heading, overview.longest.iter().map(row));
    format!("{count}, {} with waiters\n{table}", overview.contended)
}

/// Returns the first name, and the number of the others.
fn names<'a>(mut all: impl ExactSizeIterator<Item = &'a String>) -> String {
    match (all.next(), all.len()) {
        (None, _) => "-".to_owned(),
        (Some(first), 0) => cut(first, MAX_NAME_CHARS),
        (Some(first), others) => format!("{} and {others} more", cut(first, MAX_NAME_CHARS)),
    }
}

fn doubts(doubts: &[Doubt]) -> String {
    let count = counted(doubts.len(), "key is in doubt", "keys are in doubt");
    if doubts.is_empty() {
        return count + "\n";
    }
    let row = |doubt: &Doubt| {
        [
            key(&doubt.key),
            format!("{} ago", age(Some(doubt.since))),
            cut(&doubt.owner, MAX_NAME_CHARS),
            cut(doubt.error.as_deref().unwrap_or("-"), MAX_KEY_CHARS),
        ]
    };
    let heading = ["IN DOUBT", "BEGUN", "BY", "ERROR"];
    let table = with_heading(heading, doubts.iter().take(MAX_DOUBTS).map(row));
    let rest = rest(doubts.len(), MAX_DOUBTS, "--in-doubt");
    format!("{count}{rest}\n{table}")
}

/// Shows the jobs with a problem first, then the paused ones, and then those that are running.
fn jobs(jobs: &[JobStatus], rows: usize) -> String {
    let count = counted(jobs.len(), "job is scheduled", "jobs are scheduled");
    if jobs.is_empty() {
        return count + "\n";
    }
    let mut sorted: Vec<_> = jobs.iter().collect();
    sorted.sort_by_key(|job| {
        let is_well = problem(job).is_none();
        (
            !job.is_hanging,
            is_well,
            job.pause.is_none(),
            job.running.is_none(),
        )
    });
    let row = |job: &JobStatus| {
        let error = job.last_error.as_ref().filter(|_| job.running.is_none());
        let error = error.map(|error| format!(": {error}")).unwrap_or_default();
        let last_end = job.last_end.map(|end| format!("{} ago", age(Some(end))));
        [
            key(&job.key),
            job.history.iter().rev().map(symbol).collect(),
            last_end.unwrap_or_else(|| "never".to_owned()),
            cut(&(state(job) + &error), MAX_STATE_CHARS),
        ]
    };
    let heading = ["JOB", "RUNS, NEWEST LAST", "LAST END", "STATE"];
    let table = with_heading(heading, sorted.into_iter().take(rows).map(row));
    let paused = jobs.iter().filter(|job| job.pause.is_some()).count();
    let rest = rest(jobs.len(), rows, "--jobs");
    format!("{count}, {paused} paused{rest}\n{table}{LEGEND}\n")
}

fn symbol(run: &JobRunStatus) -> char {
    match run.outcome {
        JobOutcome::Succeeded if run.is_triggered => 'T',
        JobOutcome::Succeeded => '+',
        JobOutcome::Failed => 'F',
        JobOutcome::Interrupted => '!',
        _ => '.',
    }
}

fn counted(count: usize, one: &str, many: &str) -> String {
    match count {
        0 => format!("no {many}"),
        1 => format!("1 {one}"),
        _ => format!("{count} {many}"),
    }
}

/// Says how to see the rows that a table leaves out, if there are any.
fn rest(all: usize, shown: usize, option: &str) -> String {
    if all > shown {
        format!("; `distlock list {option}` has all")
    } else {
        String::new()
    }
}

fn key(key: &str) -> String {
    cut(&quoted(key), MAX_KEY_CHARS)
}

/// Escapes a text, and truncates it to `limit` characters.
fn cut(text: &str, limit: usize) -> String {
    let text = printable(text);
    if text.chars().count() <= limit {
        return text;
    }
    text.chars().take(limit - 2).chain("..".chars()).collect()
}
