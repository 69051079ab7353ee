//! Messages about a lock that couldn't be acquired or was lost.

use std::fmt::{self, Formatter};
use std::time::Duration;

use super::units::{brief, times};
use crate::base::text::OneLine;
use crate::types::advice::Advice;
use crate::types::error::{BusyHints, HolderHint, LostReason, WaitHint};

/// Writes the first part of the message for a busy lock, which says who holds it.
pub(super) fn busy(
    f: &mut Formatter<'_>,
    key: &str,
    holder: &str,
    hint: HolderHint,
    remaining: Duration,
) -> fmt::Result {
    let state = held_by(holder, hint, remaining);
    write!(f, "lock `{}` is {state}", OneLine(key))
}

/// Describes who holds a busy lock and when the lease expires. If the lock is reserved for a
/// waiter, names that waiter instead.
fn held_by(holder: &str, hint: HolderHint, remaining: Duration) -> String {
    if holder.is_empty() {
        return "busy (holder unknown)".to_owned();
    }

    let (name, remaining) = (OneLine(holder), brief(remaining));
    match hint {
        HolderHint::Waiter => format!("reserved for {name}"),
        HolderHint::WithoutExpiry => format!("held by {name}"),
        HolderHint::SameName => format!(
            "held by {name} (the same name as this process), and expires in {remaining} unless it \
             is renewed"
        ),
        HolderHint::Revoked => {
            format!("held by {name}, but has been revoked and will be free within {remaining}")
        }
        HolderHint::None => {
            format!("held by {name}, and expires in {remaining} unless it is renewed")
        }
    }
}

/// Writes the rest of the message for a busy lock: what the call tried, and what could help.
pub(super) fn gave_up(
    f: &mut Formatter<'_>,
    attempts: u32,
    waited: Duration,
    held: &[String],
    hints: BusyHints,
) -> fmt::Result {
    write!(
        f,
        "; gave up after {} in {}",
        times(attempts),
        brief(waited)
    )?;
    if !hints.is_expected {
        warn_of_deadlock(f, held)?;
    }

    match hints.wait {
        Some(WaitHint::SetWait) => write!(f, "; to queue for the lock, {}", Advice::SetWait),
        Some(WaitHint::ReplaceRetry) => {
            f.write_str("; to queue for the lock, replace `retry` with `wait`")
        }
        Some(WaitHint::RemoveRetry) => {
            f.write_str("; `retry` ran out before `wait` did, so remove `retry`")
        }
        None => Ok(()),
    }
}

/// If the caller holds other locks, lists their keys and warns about a possible deadlock.
fn warn_of_deadlock(f: &mut Formatter<'_>, held: &[String]) -> fmt::Result {
    let Some((first, others)) = held.split_first() else {
        return Ok(());
    };

    write!(f, ", while this task holds `{}`", OneLine(first))?;
    for key in others.iter().take(7) {
        write!(f, ", `{}`", OneLine(key))?;
    }
    if others.len() > 7 {
        f.write_str(" and more")?;
    }
    f.write_str("; if the holder is waiting for one of this task's locks, this is a deadlock")
}

pub(super) fn lost(
    f: &mut Formatter<'_>,
    key: &str,
    reason: LostReason,
    held_for: Duration,
    is_after_work: bool,
) -> fmt::Result {
    let (key, held_for) = (OneLine(key), brief(held_for));
    write!(f, "lock `{key}` was lost after {held_for}: {reason}")?;

    if is_after_work {
        f.write_str("; the work may have been done, so check before you repeat it")?;
    }
    Ok(())
}

pub(super) fn would_deadlock(f: &mut Formatter<'_>, key: &str) -> fmt::Result {
    write!(
        f,
        "lock `{}` is already held by the calling task or by its open transaction, so the call \
         would wait for itself; make this call after the lock has been released",
        OneLine(key)
    )
}

pub(super) fn no_upgrade(f: &mut Formatter<'_>, key: &str) -> fmt::Result {
    write!(
        f,
        "the calling task holds a read lock or a permit for `{}`, which can't be upgraded to an \
         exclusive lock; acquire the exclusive lock from the start",
        OneLine(key)
    )
}

pub(super) fn foreign_value(f: &mut Formatter<'_>, key: &str, found: &str) -> fmt::Result {
    write!(
        f,
        "lock `{}` can't be acquired: its key holds {}, which is not a lock; distlock won't \
         overwrite that data, so use a different key or prefix",
        OneLine(key),
        OneLine(found)
    )
}

pub(super) fn invalid_ticket(f: &mut Formatter<'_>, key: &str, is_malformed: bool) -> fmt::Result {
    let problem = if is_malformed {
        "is malformed; pass the whole string that `suspend` returned"
    } else {
        "has already been used, has expired or been revoked, or was issued for another key"
    };
    write!(f, "the ticket for lock `{}` {problem}", OneLine(key))
}

pub(super) fn overloaded(f: &mut Formatter<'_>, key: &str, max_waiters: usize) -> fmt::Result {
    write!(
        f,
        "can't wait for lock `{}`: {max_waiters} calls are waiting already; reduce the load, or \
         raise `max_waiters`",
        OneLine(key)
    )
}
