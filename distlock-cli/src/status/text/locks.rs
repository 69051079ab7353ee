//! Formats the part of the overview that describes the held locks.

use distlock::LockStatus;

use super::{Keys, MAX_NAME_CHARS, counted, cut, fitted};
use crate::output::age;
use crate::status::holds::{Holds, SUSPICIOUS_AGE, held_since, is_suspended};

const LONG_HOLD_ADVICE: &str =
    "Leaders and long jobs can match too. Check with `distlock show KEY` before you revoke.\n";

pub(super) fn locks(holds: &Holds) -> String {
    let count = counted(holds.longest.count, "lock is held", "locks are held");
    if holds.longest.count == 0 {
        return count + "\n";
    }

    let (title, oldest, advice) = if holds.over_limit.count == 0 {
        ("LONGEST HOLDS", &holds.longest.top, suspicion(holds))
    } else {
        let advice = LONG_HOLD_ADVICE.to_owned();
        ("OVER THE LIMIT", &holds.over_limit.top, advice)
    };

    let shown = oldest.iter().chain(&holds.contended.top);
    let keys = Keys::new(shown.map(|lock| &lock.key));
    let hint = keys.hint("distlock list");
    let contended = holds.contended.count;

    let mut parts = vec![
        format!("{count}, {contended} with waiters{hint}\n"),
        table(title, oldest, &keys),
        advice,
    ];
    if holds.limit.is_some() && holds.undated > 0 {
        let undated = counted(holds.undated, "lock has", "locks have");
        parts.push(format!(
            "{undated} no acquisition time for `--held-over` to check.\n"
        ));
    }
    if contended > 0 {
        parts.push("\n".to_owned() + &table("MOST WAITERS", &holds.contended.top, &keys));
    }
    parts.concat()
}

/// Returns a note about the locks that have kept their waiters out for a long time, if any.
fn suspicion(holds: &Holds) -> String {
    let Some(oldest) = holds.suspicious.top.first() else {
        return String::new();
    };

    let count = counted(
        holds.suspicious.count,
        "lock with waiters has",
        "locks with waiters have",
    );
    let seconds = SUSPICIOUS_AGE.as_secs();
    let key = Keys::new([&oldest.key].into_iter()).cell(&oldest.key);
    format!(
        "Note: {count} been held for over {seconds}s. That is normal for a leader or a long job.\n\
         Otherwise, check whether it is stuck: {key}\n"
    )
}

fn table(title: &str, locks: &[LockStatus], keys: &Keys<'_>) -> String {
    let row = |lock: &LockStatus| {
        let state = if is_suspended(lock) {
            ", suspended"
        } else {
            ""
        };
        let holders = lock.holders.iter().map(|holder| &holder.owner);
        let waiters = lock.waiters.iter().map(|waiter| &waiter.owner);
        [
            keys.cell(&lock.key),
            age(held_since(lock)) + state,
            names(holders),
            names(waiters),
        ]
    };
    let heading = [title, "HELD FOR", "HOLDER", "WAITING PROCESSES"];
    fitted(heading, locks.iter().map(row))
}

/// Returns the first name, followed by a count of the remaining names.
fn names<'a>(mut all: impl ExactSizeIterator<Item = &'a String>) -> String {
    match (all.next(), all.len()) {
        (None, _) => "-".to_owned(),
        (Some(first), 0) => cut(first, MAX_NAME_CHARS),
        (Some(first), others) => format!("{} and {others} more", cut(first, MAX_NAME_CHARS)),
    }
}
