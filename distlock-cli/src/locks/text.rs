//! Formats locks and in-doubt keys as text and tables.

use distlock::{Doubt, Holder, LockMode, LockStatus, SavedResult};

use super::json;
use crate::escape::printable;
use crate::output::{age, brief, or_unknown, timestamp, with_heading};
use crate::quoting::quoted;

/// Returns a table with a row for each holder.
pub(super) fn list(locks: &[LockStatus]) -> String {
    let row = |lock: &LockStatus, holder: &Holder| {
        [
            quoted(&lock.key),
            holder.owner.clone(),
            mode(holder.mode),
            age(holder.since),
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
            "KEY",
            "HOLDER",
            "MODE",
            "HELD FOR",
            "LEASE LEFT",
            "WAITING PROCESSES",
            "RESULT",
        ],
        rows,
    )
}

pub(super) fn doubts(doubts: &[Doubt]) -> String {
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
    let advice = "An attempt started but left no result, so the work may or may not have been \
                  done. If the function uses `recover`, the next call will check. Otherwise, \
                  wait until the attempt can no longer take effect, and then check for yourself.\n\
                  If the work was done, run `distlock resolve` with the result, or with `null` for \
                  a shell command. If it wasn't, run `distlock forget --in-doubt`, passing the \
                  token below as `--token`. If you do neither, the next call after the expiry \
                  time below will run the work again.";
    format!("\n{advice}\n{}", attempt(doubt))
}

/// Describes the attempt that left a key in doubt.
pub(super) fn attempt(doubt: &Doubt) -> String {
    let table = doubts(std::slice::from_ref(doubt));
    let error = doubt
        .error
        .as_ref()
        .map(|error| format!("the attempt's error: {}\n", printable(error)));
    format!(
        "\n{table}\ntoken: {}\n{}",
        quoted(&doubt.token),
        error.unwrap_or_default()
    )
}

/// Formats the main section of the output of `show`. `record` is the saved result, if the user
/// asked to see it. `suffix` is appended to the first line.
pub(super) fn status(status: &LockStatus, record: Option<&str>, suffix: &str) -> String {
    let state = match status.holders.as_slice() {
        [] => "free",
        [holder] if holder.is_suspended() => "suspended",
        _ => "held",
    };
    let mut parts = vec![format!(
        "`{}` is {state}, and has {}{suffix}\n",
        quoted(&status.key),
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
        parts.push(with_heading(["WAITING PROCESS", "MODE"], rows));
    }
    if let Some(record) = record {
        parts.push(printable(record) + "\n");
    }

    parts.join("\n")
}

pub(super) fn holders(holders: &[Holder]) -> String {
    let row = |holder: &Holder| {
        [
            holder.owner.clone(),
            mode(holder.mode),
            or_unknown(timestamp(holder.since)),
            age(holder.since),
            lease(holder),
            or_unknown(holder.token.clone()),
        ]
    };
    with_heading(
        ["HOLDER", "MODE", "SINCE", "HELD FOR", "LEASE LEFT", "TOKEN"],
        holders.iter().map(row),
    )
}

pub(super) fn result(result: Option<SavedResult>) -> String {
    match result.map(|result| timestamp(result.expires)) {
        None => "no saved result".to_owned(),
        Some(None) => "a saved result".to_owned(),
        Some(Some(expires)) => format!("a saved result that expires at {expires}"),
    }
}

fn mode(mode: LockMode) -> String {
    match json::mode(mode) {
        (name, None) => name.to_owned(),
        (name, Some(permits)) => format!("{name} of {permits}"),
    }
}

/// Returns the remaining time and the state of the holder's lease.
///
/// If this time keeps falling from one `show` to the next, the holder has stopped renewing and the
/// lock will expire.
fn lease(holder: &Holder) -> String {
    let remaining = or_unknown(holder.remaining.map(brief));
    if holder.is_kept_by_transaction {
        "ended, transaction open".to_owned()
    } else if holder.is_revoked {
        format!("{remaining}, revoked")
    } else if holder.is_suspended() {
        format!("{remaining}, suspended")
    } else {
        remaining
    }
}
