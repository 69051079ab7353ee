//! Formats locks, doubts and jobs as text and tables.

use std::time::SystemTime;

use distlock::{Doubt, Holder, JobStatus, LockMode, LockStatus, SavedResult};

use super::json;
use crate::escape::printable;
use crate::output::{brief, table, timestamp};

/// The placeholder for a value that an older version or another client hasn't stored.
const UNKNOWN: &str = "?";

/// Returns a table with a row for each holder.
pub(super) fn list(locks: &[LockStatus], prefix: &str) -> String {
    if locks.is_empty() {
        return none("locks are held", prefix);
    }
    let row = |lock: &LockStatus, holder: &Holder| {
        [
            quoted(&lock.key),
            holder.owner.clone(),
            mode(holder.mode),
            age(holder),
            lease(holder),
            lock.waiters.len().to_string(),
            lock.result.map_or("-", |_| "saved").to_owned(),
        ]
    };
    let rows = locks
        .iter()
        .flat_map(|lock| lock.holders.iter().map(move |holder| row(lock, holder)));
    with_heading(
        [
            "KEY", "HOLDER", "MODE", "HELD FOR", "LEASE", "WAITERS", "RESULT",
        ],
        rows,
    )
}

fn with_heading<const N: usize>(
    heading: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    table([heading.map(str::to_owned)].into_iter().chain(rows))
}

/// Returns the message for an empty list.
fn none(what: &str, prefix: &str) -> String {
    let hint = if prefix.contains('*') {
        "; a prefix is no pattern, so leave out the `*`"
    } else {
        ""
    };
    format!(
        "no {}{what}{hint}\n",
        if prefix.is_empty() { "" } else { "such " }
    )
}

pub(super) fn doubts(doubts: &[Doubt], prefix: &str) -> String {
    if doubts.is_empty() {
        return none("keys are in doubt", prefix);
    }
    let row = |doubt: &Doubt| {
        [
            quoted(&doubt.key),
            or_unknown(doubt.name.clone()),
            doubt.owner.clone(),
            or_unknown(timestamp(Some(doubt.since))),
            or_unknown(timestamp(doubt.ended)),
            or_unknown(timestamp(doubt.expires)),
        ]
    };
    with_heading(
        ["KEY", "NAME", "BEGUN BY", "BEGUN AT", "ENDED AT", "EXPIRES"],
        doubts.iter().map(row),
    )
}

/// Returns the section of `show` for a key in doubt.
pub(super) fn doubt(doubt: &Doubt) -> String {
    let advice = "It is in doubt. If its function has `recover`, the next call decides. Otherwise \
                  wait until the work can no longer take effect.\n\
                  If it was done, run `distlock resolve` with the result. If not, run \
                  `distlock forget --in-doubt`, with `--token` and the token below. When the doubt \
                  expires, the work runs again.";
    format!("\n{advice}\n{}", attempt(doubt))
}

/// Describes the attempt that has left a key in doubt.
pub(super) fn attempt(doubt: &Doubt) -> String {
    let table = doubts(std::slice::from_ref(doubt), "");
    let error = doubt
        .error
        .as_ref()
        .map(|error| format!("error: {}\n", printable(error)));
    format!(
        "\n{table}\ntoken: {}\n{}",
        printable(&doubt.token),
        error.unwrap_or_default()
    )
}

/// Returns the main section of `show`. `record` is the saved result, if it is to be printed.
pub(super) fn status(status: &LockStatus, record: Option<&str>) -> String {
    let state = if status.is_held() { "held" } else { "free" };
    let mut parts = vec![format!(
        "`{}` is {state}, and has {}\n",
        printable(&status.key),
        result(status.result)
    )];
    if status.is_held() {
        parts.push(holders(&status.holders));
    }
    if !status.waiters.is_empty() {
        let rows = status
            .waiters
            .iter()
            .map(|waiter| [waiter.owner.clone(), mode(waiter.mode)]);
        parts.push(with_heading(["WAITER", "MODE"], rows));
    }
    if let Some(record) = record {
        parts.push(printable(record) + "\n");
    }
    parts.join("\n")
}

pub(super) fn jobs(jobs: &[JobStatus], prefix: &str) -> String {
    if jobs.is_empty() {
        return none("jobs are scheduled", prefix);
    }
    let row = |job: &JobStatus| {
        [
            quoted(&job.key),
            job.schedule.clone(),
            or_unknown(job.next_due_date.clone()),
            last_run(job),
        ]
    };
    with_heading(
        ["JOB", "SCHEDULE", "NEXT DUE", "LAST RUN"],
        jobs.iter().map(row),
    )
}

/// Returns the section of `show` for a job.
pub(super) fn job(job: &JobStatus) -> String {
    let rows = [
        ("schedule", job.schedule.clone()),
        ("next due", or_unknown(job.next_due_date.clone())),
        ("last run", last_run(job)),
        ("last success", or_never(job.last_success)),
    ];
    format!(
        "\n{}",
        table(rows.map(|(name, value)| [name.to_owned(), value]))
    )
}

fn last_run(job: &JobStatus) -> String {
    let outcome = job
        .last_error
        .as_ref()
        .map_or("succeeded".to_owned(), |error| format!("failed: {error}"));
    let last = match job.last_due {
        Some(_) => format!(
            "due {}, ended {}, {outcome}",
            or_never(job.last_due),
            or_never(job.last_end)
        ),
        None => or_never(None),
    };
    if job.is_overdue {
        format!("OVERDUE; {last}")
    } else {
        last
    }
}

fn or_never(time: Option<SystemTime>) -> String {
    timestamp(time).unwrap_or_else(|| "never".to_owned())
}

pub(super) fn revoked(key: &str, revoked: &[Holder]) -> String {
    let key = printable(key);
    if revoked.is_empty() {
        return format!("nobody holds `{key}`\n");
    }
    let when =
        "Each holder stops at its next renewal. The lock is free then, or when the lease ends";
    format!("`{key}` is revoked. {when}.\n\n{}", holders(revoked))
}

/// Returns the key as it is, or in bash's `$'..'` quoting if it could be mistaken for another key.
/// `table` escapes the control characters.
fn quoted(key: &str) -> String {
    if key == key.trim() && key == printable(key) && !key.starts_with("$'") {
        return key.to_owned();
    }
    format!("$'{}'", key.replace('\\', "\\\\").replace('\'', "\\'"))
}

fn holders(holders: &[Holder]) -> String {
    let row = |holder: &Holder| {
        [
            holder.owner.clone(),
            mode(holder.mode),
            or_unknown(timestamp(holder.since)),
            age(holder),
            lease(holder),
            or_unknown(holder.token.clone()),
        ]
    };
    with_heading(
        ["HOLDER", "MODE", "SINCE", "HELD FOR", "LEASE", "TOKEN"],
        holders.iter().map(row),
    )
}

fn result(result: Option<SavedResult>) -> String {
    match result.map(|result| timestamp(result.expires)) {
        None => "no saved result".to_owned(),
        Some(None) => "a saved result".to_owned(),
        Some(Some(expires)) => format!("a saved result until {expires}"),
    }
}

fn mode(mode: LockMode) -> String {
    match json::mode(mode) {
        (name, None) => name.to_owned(),
        (name, Some(permits)) => format!("{name} of {permits}"),
    }
}

/// Returns how long the holder has held the lock.
fn age(holder: &Holder) -> String {
    or_unknown(
        holder
            .since
            .map(|since| brief(SystemTime::now().duration_since(since).unwrap_or_default())),
    )
}

/// Returns the remaining time and the state of the holder's lease.
fn lease(holder: &Holder) -> String {
    let remaining = or_unknown(holder.remaining.map(brief));
    if holder.is_kept_by_transaction {
        "ended, transaction open".to_owned()
    } else if holder.is_revoked {
        format!("{remaining}, revoked")
    } else {
        remaining
    }
}

fn or_unknown(text: Option<String>) -> String {
    text.unwrap_or_else(|| UNKNOWN.to_owned())
}

#[cfg(test)]
mod tests {
    use super::{printable, quoted};

    #[test]
    fn keys_that_look_alike_are_told_apart() {
        let shown = ["a b", "a ", "a\tb", r"a\tb", "it's\n"].map(|key| printable(&quoted(key)));
        assert_eq!(shown, ["a b", "$'a '", r"$'a\tb'", r"a\tb", r"$'it\'s\n'"]);
    }
}
