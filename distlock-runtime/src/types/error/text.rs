//! Error messages and labels.
//!
//! Each message is a single line, so strings from external sources are escaped with `OneLine`.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use super::{HolderHint, IN_DOUBT, LockError, LostReason};
use crate::base::clock::wall_time;
use crate::base::text::OneLine;
use crate::store::HolderKind;

/// Whether the process has called `LockManager::scope`. That changes the likely cause of
/// [`LockError::NotInstalled`], which has no field to record it in.
static USES_SCOPE: AtomicBool = AtomicBool::new(false);

pub(crate) fn record_use_of_scope() {
    // Reading first keeps threads from contending for the cache line.
    if !USES_SCOPE.load(Ordering::Relaxed) {
        USES_SCOPE.store(true, Ordering::Relaxed);
    }
}

impl LockError {
    /// Returns the kind of error in `snake_case`, for logs and metrics.
    pub(crate) fn label(&self) -> &'static str {
        self.names().1
    }

    /// Returns the name of the variant, and its label.
    fn names(&self) -> (&'static str, &'static str) {
        match self {
            LockError::Busy { .. } => ("Busy", "busy"),
            LockError::Lost { .. } => ("Lost", "lost"),
            LockError::WouldDeadlock { .. } => ("WouldDeadlock", "would_deadlock"),
            LockError::UpgradeNotSupported { .. } => {
                ("UpgradeNotSupported", "upgrade_not_supported")
            }
            LockError::InvalidKey { .. } => ("InvalidKey", "invalid_key"),
            LockError::InvalidOption { .. } => ("InvalidOption", "invalid_option"),
            LockError::ForeignValue { .. } => ("ForeignValue", "foreign_value"),
            LockError::DifferentRequest { .. } => ("DifferentRequest", "different_request"),
            LockError::UnreadableResult { .. } => ("UnreadableResult", "unreadable_result"),
            LockError::InDoubt { .. } => ("InDoubt", "in_doubt"),
            LockError::Store { .. } => ("Store", "store"),
            LockError::Overloaded { .. } => ("Overloaded", "overloaded"),
            LockError::UnknownJob { .. } => ("UnknownJob", "unknown_job"),
            LockError::NoReplica { .. } => ("NoReplica", "no_replica"),
            LockError::NotInstalled => ("NotInstalled", "not_installed"),
            LockError::AlreadyInstalled => ("AlreadyInstalled", "already_installed"),
            LockError::ShuttingDown => ("ShuttingDown", "shutting_down"),
        }
    }
}

impl fmt::Display for LockError {
    #[allow(clippy::too_many_lines, reason = "one arm for each variant")]
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LockError::Busy {
                key,
                holder,
                remaining,
                attempts,
                waited,
                held,
                hints,
                ..
            } => {
                let (key, holder) = (OneLine(key), held_by(holder, hints.holder, *remaining));
                let (attempts, waited) = (times(*attempts), brief(*waited));
                write!(
                    f,
                    "lock `{key}` is {holder}; gave up after {attempts} in {waited}"
                )?;
                warn_of_deadlock(f, held)?;
                if hints.could_wait {
                    f.write_str("; to queue for the lock, set `wait`")?;
                }
                Ok(())
            }
            LockError::Lost {
                key,
                reason,
                held_for,
            } => {
                write!(
                    f,
                    "lock `{}` was lost after {}: {reason}",
                    OneLine(key),
                    brief(*held_for)
                )
            }
            LockError::WouldDeadlock { key } => {
                write!(
                    f,
                    "lock `{}` is already held by the calling task or by its open transaction, so the \
                     call would wait for itself",
                    OneLine(key)
                )
            }
            LockError::UpgradeNotSupported { key } => {
                write!(
                    f,
                    "lock `{}` is shared by the calling task with others, so the task can't have \
                     it alone; lock it for writing from the start",
                    OneLine(key)
                )
            }
            LockError::InvalidKey { key, reason } => {
                write!(f, "lock key `{}` can't be used: {reason}", OneLine(key))
            }
            LockError::InvalidOption { option, reason } => {
                write!(f, "option `{option}` can't be used: {reason}")
            }
            LockError::ForeignValue { key, found } => write!(
                f,
                "lock `{}` can't be taken: its key holds {}, which is no lock, and was left as it \
                 is; use another key or another prefix",
                OneLine(key),
                OneLine(found)
            ),
            LockError::DifferentRequest {
                key,
                reason,
                in_doubt: true,
                ..
            } => write!(
                f,
                "`{}` is in doubt after another request: {}; repeat that request, or find out \
                 whether its work was done, and then call `resolve` or `forget_doubt`",
                OneLine(key),
                OneLine(reason.trim_start_matches(IN_DOUBT))
            ),
            LockError::DifferentRequest { key, reason, .. } => write!(
                f,
                "the saved result of `{}` belongs to another request: {}",
                OneLine(key),
                OneLine(reason)
            ),
            LockError::UnreadableResult { key, reason } => write!(
                f,
                "the work of `{}` is done, but its saved result can't be used: {}",
                OneLine(key),
                OneLine(reason)
            ),
            LockError::InDoubt {
                key,
                owner,
                since,
                expires,
                retry_after,
            } => {
                let age = coarse(wall_time().duration_since(*since).unwrap_or_default());
                write!(
                    f,
                    "`{}` is in doubt: {} began its work {age} ago, and saved no result; ",
                    OneLine(key),
                    OneLine(owner)
                )?;
                advise(f, *retry_after, *expires)
            }
            LockError::Store {
                operation,
                attempts,
                source,
                ..
            } => {
                write!(
                    f,
                    "could not {} ({}): {source}",
                    OneLine(operation),
                    times(*attempts)
                )
            }
            LockError::Overloaded {
                key, max_waiters, ..
            } => write!(
                f,
                "can't wait for lock `{}`: {max_waiters} calls are waiting already; shed load, or \
                 raise `max_waiters`",
                OneLine(key)
            ),
            LockError::UnknownJob { key } => write!(
                f,
                "no job has the key `{}`; check the key, the store and the prefix",
                OneLine(key)
            ),
            LockError::NoReplica { key, polls: false } => write!(
                f,
                "the job `{}` can't be triggered, because its replicas have turned `trigger_poll` \
                 off; give them an interval",
                OneLine(key)
            ),
            LockError::NoReplica { key, .. } => write!(
                f,
                "no replica has started the job `{}`, so its trigger is withdrawn; check that a \
                 replica is up, and that its version of distlock has this kind of trigger",
                OneLine(key)
            ),
            LockError::NotInstalled if USES_SCOPE.load(Ordering::Relaxed) => f.write_str(
                "no lock manager is installed, and this task is outside of every `scope`; a spawned \
                 task needs its own `.scope(..)`, or call `.install()` when the program starts",
            ),
            LockError::NotInstalled => f.write_str(
                "no lock manager is installed; call `.install()` on one when the program starts, \
                 or `.scope(..)` in a test",
            ),
            LockError::AlreadyInstalled => f.write_str(
                "a lock manager is already installed in this process; install only one, and use \
                 `.scope(..)` in tests",
            ),
            LockError::ShuttingDown => {
                f.write_str("the lock manager is shutting down and takes no new calls")
            }
        }
    }
}

/// Writes the keys that the caller of a busy lock holds, if there are any.
fn warn_of_deadlock(f: &mut fmt::Formatter<'_>, held: &[String]) -> fmt::Result {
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
    f.write_str("; if the holder waits for that, this is a deadlock")
}

/// Writes what to do about a key in doubt.
fn advise(
    f: &mut fmt::Formatter<'_>,
    retry_after: Option<Duration>,
    expires: Option<SystemTime>,
) -> fmt::Result {
    if let Some(left) = retry_after {
        let left = brief(left);
        return write!(f, "its effect may still appear, so try again in {left}");
    }

    f.write_str("find out whether the work was done, and then call `resolve` or `forget_doubt`")?;
    if let Some(expires) = expires {
        let left = coarse(expires.duration_since(wall_time()).unwrap_or_default());
        write!(
            f,
            "; otherwise the doubt expires in {left}, and the work runs again"
        )?;
    }

    f.write_str(
        "; if the work is safe to repeat, as a webhook often is, replace `#[once]` or \
         `at_most_once` by `#[distributed_lock(.., idempotent = \"24h\", fingerprint = (..))]` with \
         the parameters outside of the key in their order; that runs again after a failure",
    )
}

/// Formats the variant's name followed by the error message. Rust uses `Debug` to display errors
/// from `main`, `unwrap` and `assert`.
impl fmt::Debug for LockError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {self}", self.names().0)
    }
}

impl fmt::Display for LostReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LostReason::Gone => "the server no longer has our token under the key",
            LostReason::Expired => "the lease ended before a renewal was confirmed",
            LostReason::HeldTooLong => "it was held for the longest time that `max_hold` allows",
            LostReason::Shutdown => "the lock manager was shut down",
            LostReason::Revoked => "it was revoked",
            LostReason::Released => "its holder has released it",
        })
    }
}

/// Describes the holder of a busy lock and the rest of its lease, or the waiter for which the lock
/// is reserved.
fn held_by(holder: &str, hint: HolderHint, remaining: Duration) -> String {
    let name = OneLine(holder);
    match HolderKind::parse(holder) {
        HolderKind::Unknown => "busy, and its holder is no longer known".to_owned(),
        HolderKind::Waiter => format!("kept for {name}"),
        HolderKind::Transaction | HolderKind::WithoutExpiry => format!("held by {name}"),
        HolderKind::Lease | HolderKind::Revoked => {
            let remaining = brief(remaining);
            match hint {
                HolderHint::ThisProcess => format!(
                    "held by {name} (this process), and expires in {remaining} unless it is renewed"
                ),
                HolderHint::Revoked => format!(
                    "held by {name}, but has been revoked, and will be free within {remaining}"
                ),
                HolderHint::None => {
                    format!("held by {name}, and expires in {remaining} if its holder has crashed")
                }
            }
        }
    }
}

/// Formats a duration for people: `21.4s`, `512ms`.
fn brief(duration: Duration) -> String {
    let millis = duration.as_millis();
    if millis < 1_000 {
        format!("{millis}ms")
    } else {
        format!("{:.1}s", duration.as_secs_f64())
    }
}

/// Formats a duration that may be long, rounded down: `364 days`, `23 hours`, `21.4s`.
fn coarse(duration: Duration) -> String {
    match duration.as_secs() / 3_600 {
        0..2 => brief(duration),
        hours @ 2..48 => format!("{hours} hours"),
        hours => format!("{} days", hours / 24),
    }
}

/// Formats a number of attempts.
fn times(attempts: u32) -> String {
    if attempts == 1 {
        "1 attempt".to_owned()
    } else {
        format!("{attempts} attempts")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_lock_is_told_in_one_sentence() {
        let error = LockError::Busy {
            held: Box::default(),
            pause: crate::types::error::RetryPause::MIN,
            hints: crate::types::error::BusyHints::default(),
            key: "order:42".to_owned(),
            holder: "web-1/3121".to_owned(),
            remaining: Duration::from_millis(21_400),
            attempts: 4,
            waited: Duration::from_millis(512),
        };
        assert_eq!(
            error.to_string(),
            "lock `order:42` is held by web-1/3121, and expires in 21.4s if its holder has \
             crashed; gave up after 4 attempts in 512ms"
        );
        assert!(error.is_busy() && error.is_transient() && !error.is_lost());
    }

    #[test]
    fn a_lost_lock_is_not_called_transient() {
        let error = LockError::Lost {
            key: "k".to_owned(),
            reason: LostReason::Gone,
            held_for: Duration::from_secs(3),
        };
        assert_eq!(
            error.to_string(),
            "lock `k` was lost after 3.0s: the server no longer has our token under the key"
        );
        assert!(error.is_lost() && !error.is_transient());
    }
}
