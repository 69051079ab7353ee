//! Error messages and labels.
//!
//! Each message is a single line, so strings from external sources are escaped with `OneLine`.

mod locks;
mod results;
mod jobs;
mod units;

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{LockError, LostReason};
use crate::base::text::OneLine;

/// Whether this process has called `LockManager::scope`. If so, [`LockError::NotInstalled`]
/// probably comes from a task outside the scope, and its message gives different advice. This is a
/// global because that variant has no fields.
static USES_SCOPE: AtomicBool = AtomicBool::new(false);

pub(crate) fn record_use_of_scope() {
    // Write only if the flag isn't set yet, so that threads don't contend for its cache line.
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
            LockError::InvalidTicket { .. } => ("InvalidTicket", "invalid_ticket"),
            LockError::NotInstalled => ("NotInstalled", "not_installed"),
            LockError::AlreadyInstalled => ("AlreadyInstalled", "already_installed"),
            LockError::ShuttingDown => ("ShuttingDown", "shutting_down"),
        }
    }
}

impl fmt::Display for LockError {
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
                locks::busy(f, key, holder, hints.holder, *remaining)?;
                locks::gave_up(f, *attempts, *waited, held, *hints)
            }
            LockError::Lost {
                key,
                reason,
                held_for,
                is_after_work,
            } => locks::lost(f, key, *reason, *held_for, *is_after_work),
            LockError::WouldDeadlock { key } => locks::would_deadlock(f, key),
            LockError::UpgradeNotSupported { key } => locks::no_upgrade(f, key),
            LockError::ForeignValue { key, found } => locks::foreign_value(f, key, found),
            LockError::InvalidTicket { key, is_malformed } => {
                locks::invalid_ticket(f, key, *is_malformed)
            }
            LockError::Overloaded {
                key, max_waiters, ..
            } => locks::overloaded(f, key, *max_waiters),

            LockError::DifferentRequest {
                key,
                reason,
                in_doubt,
                ..
            } => results::different_request(f, key, reason, *in_doubt),
            LockError::UnreadableResult { key, reason } => results::unreadable(f, key, reason),
            LockError::InDoubt {
                key,
                owner,
                since,
                expires,
                retry_after,
            } => results::in_doubt(f, key, owner, *since, *retry_after, *expires),

            LockError::UnknownJob { key } => jobs::unknown(f, key),
            LockError::NoReplica { key, polls } => jobs::no_replica(f, key, *polls),

            LockError::InvalidKey { key, reason } => {
                write!(f, "invalid lock key `{}`: {reason}", OneLine(key))
            }
            LockError::InvalidOption { option, reason } => {
                write!(f, "option `{option}` can't be used: {reason}")
            }
            LockError::Store {
                operation,
                attempts,
                source,
                ..
            } => {
                let (operation, attempts) = (OneLine(operation), units::times(*attempts));
                write!(f, "could not {operation} ({attempts}): {source}")
            }
            LockError::NotInstalled => f.write_str(not_installed()),
            LockError::AlreadyInstalled => f.write_str(ALREADY_INSTALLED),
            LockError::ShuttingDown => f.write_str(SHUTTING_DOWN),
        }
    }
}

const ALREADY_INSTALLED: &str = "a lock manager is already installed in this process; call \
    `.install()` only once, and use `.scope(..)` in tests";

const SHUTTING_DOWN: &str = "the lock manager is shutting down and no longer accepts calls";

fn not_installed() -> &'static str {
    if USES_SCOPE.load(Ordering::Relaxed) {
        "no lock manager is installed, and this task isn't inside a `scope`; a spawned task needs \
         its own `.scope(..)`, unless you call `.install()` when the program starts"
    } else {
        "no lock manager is installed; call `.install()` on your `LockManager` when the program \
         starts, or use `.scope(..)` in a test"
    }
}

/// Formats the variant's name followed by the error message. This keeps the error readable when it
/// is printed by `main`, `unwrap` or `assert`, which all use `Debug`.
impl fmt::Debug for LockError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {self}", self.names().0)
    }
}

// Don't reword these reasons. When an at-most-once call loses its lock, the message is saved in the
// store, and `Doubt::error` returns it.
impl fmt::Display for LostReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LostReason::Gone => "the server no longer has our token under the key",
            LostReason::Expired => "the lease ended before a renewal was confirmed",
            LostReason::HeldTooLong => "it was held for the longest time that `max_hold` allows",
            LostReason::Shutdown => "the lock manager was shut down",
            LostReason::Revoked => "it was revoked",
            LostReason::Forked => "the process has forked, and only the parent holds the lock",
            LostReason::Released => "its holder has released it",
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_busy_error_is_formatted_as_one_sentence() {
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
            "lock `order:42` is held by web-1/3121, and expires in 21.4s unless it is renewed; \
             gave up after 4 attempts in 512ms"
        );
        assert!(error.is_busy() && error.is_transient() && !error.is_lost());
    }

    #[test]
    fn a_lost_lock_is_not_a_transient_error() {
        let error = LockError::Lost {
            key: "k".to_owned(),
            reason: LostReason::Gone,
            held_for: Duration::from_secs(3),
            is_after_work: false,
        };
        assert_eq!(
            error.to_string(),
            "lock `k` was lost after 3.0s: the server no longer has our token under the key"
        );
        assert!(error.is_lost() && !error.is_transient());
    }

    #[test]
    fn the_stored_message_for_a_lost_lock_is_stable() {
        for (reason, text) in [
            (
                LostReason::Expired,
                "the lease ended before a renewal was confirmed",
            ),
            (
                LostReason::HeldTooLong,
                "it was held for the longest time that `max_hold` allows",
            ),
            (LostReason::Shutdown, "the lock manager was shut down"),
            (LostReason::Revoked, "it was revoked"),
        ] {
            let error = LockError::Lost {
                key: "k".to_owned(),
                reason,
                held_for: Duration::from_secs(3),
                is_after_work: false,
            };
            assert_eq!(
                error.to_string(),
                format!("lock `k` was lost after 3.0s: {text}")
            );
        }
    }
}
