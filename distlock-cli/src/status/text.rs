//! Formats the overview that `status` prints.
//!
//! Each section and each cell has a size limit, so that the overview fits on one screen no matter
//! how much the store contains.

mod locks;

use std::collections::BTreeMap;

use distlock::{Doubt, JobOutcome, JobProblem, JobRunStatus, JobStatus};

use super::Overview;
use crate::escape::printable;
use crate::jobs::text::state;
use crate::output::{age, brief, screen_width, with_heading};
use crate::problem::Problem;
use crate::quoting::{is_plain, quoted};
use crate::target::Target;

const MAX_DOUBTS: usize = 3;

/// The total number of rows for locks, notes, in-doubt keys and jobs. Jobs use whatever rows are
/// left.
const MAX_ROWS: usize = 18;

const MAX_NAME_CHARS: usize = 28;

/// The width reserved for all columns except the key. Less is reserved on a narrow screen.
const OTHER_COLUMNS: usize = 60;

const LEGEND: &str =
    "+ succeeded   T succeeded after a trigger   F failed   ! interrupted   . skipped";

const OVERDUE_ADVICE: &str =
    "To run an overdue job, start a replica. To remove the job, run `distlock remove-job KEY`.\n";

pub(super) fn overview(target: &Target, overview: &Overview) -> String {
    let locks = locks::locks(&overview.holds);

    // The first two lines about the locks are headings.
    let used = locks.lines().skip(2).count() + overview.doubts.len().min(MAX_DOUBTS);
    let sections = [
        format!("{target}\n{}\n", verdict(overview)),
        locks,
        doubts(&overview.doubts),
        jobs(&overview.jobs, MAX_ROWS - used),
    ];
    sections.join("\n")
}

fn verdict(overview: &Overview) -> String {
    let holds = &overview.holds;
    let too_long = holds
        .limit
        .map(|limit| format!("been held for over {}", brief(limit)));

    let mut counts = BTreeMap::new();
    for (_, problem) in overview.problems() {
        *counts.entry(problem).or_insert(0) += 1;
    }
    let describe = |(problem, count): (Problem, usize)| match problem {
        Problem::InDoubt => counted(count, "key is in doubt", "keys are in doubt"),
        Problem::Hanging => counted(count, "job is hanging", "jobs are hanging"),
        Problem::Overdue => counted(count, "job is overdue", "jobs are overdue"),
        Problem::Failed => counted(count, "job has failed", "jobs have failed"),
        Problem::Unreadable => counted(count, "job is unreadable", "jobs are unreadable"),
        Problem::LongHold => {
            let locks = counted(count, "lock has", "locks have");
            format!("{locks} {}", too_long.as_deref().unwrap_or_default())
        }
    };
    let parts: Vec<_> = counts.into_iter().map(describe).collect();

    if holds.longest.count == 0 && overview.doubts.is_empty() && overview.jobs.is_empty() {
        "Nothing was found. If this is unexpected, check the store's URL and key prefix.".to_owned()
    } else if !parts.is_empty() {
        format!("NEEDS ATTENTION: {}", parts.join(", "))
    } else if let Some(too_long) = too_long {
        format!("No key is in doubt, no job has a problem, and no active lock has {too_long}.")
    } else {
        "No key is in doubt, and no job has a problem. To check locks too, add `--held-over 1m`."
            .to_owned()
    }
}

fn doubts(doubts: &[Doubt]) -> String {
    let count = counted(doubts.len(), "key is in doubt", "keys are in doubt");
    if doubts.is_empty() {
        return count + "\n";
    }

    let keys = Keys::new(doubts.iter().take(MAX_DOUBTS).map(|doubt| &doubt.key));
    let row = |doubt: &Doubt| {
        [
            keys.cell(&doubt.key),
            format!("{} ago", age(Some(doubt.since))),
            cut(&doubt.owner, MAX_NAME_CHARS),
            doubt.error.as_deref().unwrap_or("-").to_owned(),
        ]
    };
    let heading = ["IN DOUBT", "BEGUN", "BY", "ERROR"];
    let table = fitted(heading, doubts.iter().take(MAX_DOUBTS).map(row));

    let rest = rest(doubts.len(), &keys, "distlock list --in-doubt");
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
        let is_well = job.problem.is_none();
        (
            !job.is_hanging,
            is_well,
            job.pause.is_none(),
            job.running.is_none(),
        )
    });

    // If we print advice about overdue jobs, show one job fewer, so that the overview still fits on
    // one screen.
    let is_overdue = |job: &JobStatus| job.problem == Some(JobProblem::Overdue);
    let (advice, rows) = if jobs.iter().any(is_overdue) {
        (OVERDUE_ADVICE, rows - 1)
    } else {
        ("", rows)
    };

    let keys = Keys::new(sorted.iter().take(rows).map(|job| &job.key));
    let row = |job: &JobStatus| {
        let error = match &job.last_error {
            Some(error) if job.running.is_none() => format!(": {error}"),
            _ => String::new(),
        };
        let last_end = job.last_end.map(|end| format!("{} ago", age(Some(end))));
        [
            keys.cell(&job.key),
            job.history.iter().rev().map(symbol).collect(),
            last_end.unwrap_or_else(|| "never".to_owned()),
            state(job) + &error,
        ]
    };
    let heading = ["JOB", "RUNS, NEWEST LAST", "LAST END", "STATE"];
    let table = fitted(heading, sorted.into_iter().take(rows).map(row));

    let paused = jobs.iter().filter(|job| job.pause.is_some()).count();
    let rest = rest(jobs.len(), &keys, "distlock list --jobs");
    format!("{count}, {paused} paused{rest}\n{table}{LEGEND}\n{advice}")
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

/// Suggests running `command` if a table leaves out rows or shortens a key.
fn rest(all: usize, shown: &Keys<'_>, command: &str) -> String {
    if all > shown.keys.len() {
        format!("; run `{command}` to see them all")
    } else {
        shown.hint(command)
    }
}

/// Formats a table, and truncates its rows at the edge of the screen. The last column of each table
/// is the one that can be long.
fn fitted<const N: usize>(heading: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let (table, width) = (with_heading(heading, rows), screen_width());
    table
        .lines()
        .map(|line| truncated(line, width) + "\n")
        .collect()
}

/// The key column of one table.
struct Keys<'a> {
    keys: Vec<&'a String>,
    /// The maximum width of the column.
    limit: usize,
}

impl<'a> Keys<'a> {
    fn new(keys: impl Iterator<Item = &'a String>) -> Keys<'a> {
        let width = screen_width();
        Keys {
            keys: keys.collect(),
            limit: width.saturating_sub(OTHER_COLUMNS).max(width * 3 / 10),
        }
    }

    /// Returns the key quoted for a shell, or shortens it if that doesn't fit.
    ///
    /// A shortened key is wrapped in parentheses. If the user pastes it into a command, the shell
    /// then rejects the whole command instead of running it on the wrong key.
    fn cell(&self, key: &str) -> String {
        if self.fits(key) {
            quoted(key)
        } else {
            format!("({})", self.shortened(key, self.limit - 2))
        }
    }

    /// Suggests running `command` if a key is shortened.
    fn hint(&self, command: &str) -> String {
        if self.keys.iter().all(|key| self.fits(key)) {
            String::new()
        } else {
            format!("; run `{command}` to see the full keys")
        }
    }

    fn fits(&self, key: &str) -> bool {
        quoted(key).chars().count() <= self.limit
    }

    /// Shortens a key to `limit` characters. Preserves the part where the key first differs from
    /// the most similar key, so that the keys of two tenants don't look alike.
    fn shortened(&self, key: &str, limit: usize) -> String {
        let key = masked(key);
        let all = self.keys.iter().map(|other| masked(other));
        let others = all.filter(|other| *other != key);
        let common = |other: Vec<char>| other.iter().zip(&key).take_while(|(a, b)| a == b).count();
        let differs_at = others.map(common).max().unwrap_or(0);
        if key.len() <= limit || differs_at + 2 < limit {
            return truncated(&String::from_iter(key), limit);
        }

        let head = limit / 3;
        let room = limit - head - 2;
        let from = (differs_at - room / 3).min(key.len() - room);
        let tail: String = key.iter().skip(from).collect();
        key.iter().take(head).collect::<String>() + ".." + &truncated(&tail, room)
    }
}

/// Replaces each character that would need quoting with `?`.
fn masked(key: &str) -> Vec<char> {
    let mask = |c: char| if is_plain(c) { c } else { '?' };
    key.chars().map(mask).collect()
}

/// Escapes a string, and truncates it to `limit` characters.
fn cut(text: &str, limit: usize) -> String {
    truncated(&printable(text), limit)
}

fn truncated(text: &str, limit: usize) -> String {
    if text.chars().count() <= limit {
        return text.to_owned();
    }
    text.chars().take(limit - 2).chain("..".chars()).collect()
}
