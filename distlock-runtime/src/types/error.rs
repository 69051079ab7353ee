//! `LockError` and `LostReason`. Their messages are in `text`.

mod text;

use std::error::Error;
use std::time::{Duration, SystemTime};

pub(crate) use self::text::record_use_of_scope;
use crate::store::StoreError;

/// Describes why a function didn't run, or why it was stopped.
///
/// The text of an error is for your log. It names hosts, processes and keys, so don't send it to
/// clients. If another library reported the cause, it is the [`source`](Error::source).
///
/// # Examples
///
/// ```
/// use distlock::{LockError, LockManager};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
/// let locks = LockManager::in_memory();
/// let _guard = locks.lock("order:42").acquire().await?;
///
/// match locks.lock("order:42").acquire().await {
///     Err(LockError::Busy { holder, .. }) => println!("{holder} has it"),
///     other => panic!("held twice: {other:?}"),
/// }
/// # Ok(()) }
/// ```
#[non_exhaustive]
pub enum LockError {
    /// Somebody else holds the lock. The function didn't run.
    #[non_exhaustive]
    Busy {
        /// The key of the lock.
        key: String,
        /// The holder of the lock: `host/pid`, or the name that this process has set. Of several
        /// holders, this names one: `web-1/3121 and 4 others`.
        ///
        /// If the lock is free but another caller is next, this names that caller:
        /// `web-1/3121, which waits for it`. If `wait` was over before the store had named anybody,
        /// this is `another caller`.
        holder: String,
        /// The time until the lock is free if its holder has crashed. A living holder may release
        /// it at any moment, so take the pause before a retry from [`LockError::retry_after`].
        ///
        /// With several readers this is the longest time, and with several permits the
        /// shortest. It is 24 hours for another program's lock without an expiry.
        remaining: Duration,
        /// How often distlock asked for the lock.
        attempts: u32,
        /// The time from the first attempt to the last refusal.
        waited: Duration,
        /// The keys of the locked functions around the call. If the holder waits for one of these,
        /// the two calls were in a deadlock.
        held: Box<[String]>,
        #[doc(hidden)]
        pause: RetryPause,
        #[doc(hidden)]
        hints: BusyHints,
    },
    /// The lock was lost while the function ran. The function was stopped at an `.await`, or it had
    /// already finished. So some of its work may be done.
    #[non_exhaustive]
    Lost {
        /// The key of the lock.
        key: String,
        /// How the lock was lost.
        reason: LostReason,
        /// How long the lock was held.
        held_for: Duration,
    },
    /// The calling function holds this lock itself, so the call would wait for itself.
    ///
    /// This happens if the inner call has `reentrant = false`, or if you call `acquire` inside a
    /// locked function. It also happens if the inner call asks for fewer permits than the outer
    /// one. Permits and `mode = read` can't be mixed, either.
    ///
    /// On PostgreSQL, it also happens to a second call for a key that borrows the same transaction.
    /// After `hold`, that transaction keeps the lock until it ends.
    #[non_exhaustive]
    WouldDeadlock {
        /// The key of the lock.
        key: String,
    },
    /// The calling function shares the lock with others, as a reader or by a permit. It can't get
    /// an exclusive lock on top. Take the exclusive lock first.
    #[non_exhaustive]
    UpgradeNotSupported {
        /// The key of the lock.
        key: String,
    },
    /// The key can't be used, for example because an argument is empty. distlock sent no request.
    #[non_exhaustive]
    InvalidKey {
        /// The key, or its beginning.
        key: String,
        /// The reason why the key is invalid.
        reason: String,
    },
    /// An option has a value that can't be used. distlock sent no request.
    #[non_exhaustive]
    InvalidOption {
        /// The option's name, as in the attribute and in the builders.
        option: &'static str,
        /// The reason why the value is invalid, and the limits.
        reason: String,
    },
    /// The key already contains something that isn't a lock. distlock didn't change it.
    #[non_exhaustive]
    ForeignValue {
        /// The key of the lock.
        key: String,
        /// A description of the key's contents.
        found: String,
    },
    /// The key has the saved result of another request, or is in doubt after one. The function
    /// didn't run. Two different requests must not use the same key.
    #[non_exhaustive]
    DifferentRequest {
        /// The key of the lock.
        key: String,
        /// The part that differs: the name or function, the keys, a parameter or the fingerprint.
        reason: String,
        /// Whether the other request has left the key in doubt, and so has no result yet.
        in_doubt: bool,
        #[doc(hidden)]
        is_other_function: bool,
    },
    /// The work was done before, but its saved result can't be used. The function didn't run again.
    ///
    /// This happens if a new version of your program has changed the type, or if the result was too
    /// large or didn't survive JSON, and no `recover` has found it. To allow the work to be done again, call
    /// [`LockManager::forget`](crate::LockManager::forget).
    #[non_exhaustive]
    UnreadableResult {
        /// The key of the lock.
        key: String,
        /// The reason why the result can't be used.
        reason: String,
    },
    /// An earlier call with `at_most_once` has begun, and has ended without a result. So its work
    /// may be done. The function didn't run.
    ///
    /// Without `recover`, the key stays in doubt until the doubt expires, or somebody calls
    /// [`LockManager::resolve`](crate::LockManager::resolve) or
    /// [`LockManager::forget_doubt`](crate::LockManager::forget_doubt).
    #[non_exhaustive]
    InDoubt {
        /// The key of the lock.
        key: String,
        /// The owner that began the attempt: `host/pid`, or the name that its process has set.
        owner: String,
        /// When the attempt began, by that process's clock.
        since: SystemTime,
        /// When the doubt expires, if the store tells. From then on, a call runs the function
        /// again, although nobody has decided. `keep_doubt` sets that time.
        expires: Option<SystemTime>,
        /// The rest of `settle`, if `recover` has found nothing so far. Then the error is
        /// transient.
        retry_after: Option<Duration>,
    },
    /// The store couldn't be reached, didn't answer, or refused the request.
    #[non_exhaustive]
    Store {
        /// The operation that failed, for example ``acquire lock `order:42` ``.
        operation: String,
        /// How often distlock tried.
        attempts: u32,
        /// The error of the last attempt.
        source: StoreError,
        #[doc(hidden)]
        pause: RetryPause,
    },
    /// No lock manager is installed, and none is in scope.
    NotInstalled,
    /// The process already has an installed lock manager, which stays installed.
    AlreadyInstalled,
    /// The lock manager is shutting down, or has shut down.
    ShuttingDown,
    /// The call would have to wait, and [`max_waiters`](crate::LockManagerBuilder::max_waiters)
    /// calls already do. The function didn't run. For a web service, this is a 503.
    #[non_exhaustive]
    Overloaded {
        /// The key of the lock.
        key: String,
        /// The limit that was reached.
        max_waiters: usize,
        #[doc(hidden)]
        pause: RetryPause,
    },
    /// No process has scheduled a job with this key, in this store and under this prefix.
    #[non_exhaustive]
    UnknownJob {
        /// The key that was given.
        key: String,
    },
    /// No replica has started a triggered run in time. The trigger is withdrawn, so the run won't
    /// start later.
    #[non_exhaustive]
    NoReplica {
        /// The key of the job.
        key: String,
        /// Whether the job's replicas [poll for triggers](crate::LockManagerBuilder::trigger_poll).
        polls: bool,
    },
}

/// Tells how a lock was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LostReason {
    /// The store no longer has this call's token: the lock expired, or somebody deleted it.
    Gone,
    /// The lease ended, and no renewal had been confirmed.
    Expired,
    /// The lock had been held for `max_hold`.
    HeldTooLong,
    /// The lock manager was shut down.
    Shutdown,
    /// The lock was released normally. You see this if you use a `Lease` after the release.
    Released,
    /// Somebody has [revoked](crate::LockManager::revoke) the lock.
    Revoked,
}

/// The facts that the message of a [`LockError::Busy`] adds to the error's fields.
#[derive(Clone, Copy, Debug, Default)]
pub struct BusyHints {
    pub(crate) holder: HolderHint,
    /// Whether the call gave up without queueing, although it hadn't asked to fail immediately.
    pub(crate) could_wait: bool,
}

/// The most helpful fact about the holder of a busy lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum HolderHint {
    #[default]
    None,
    ThisProcess,
    Revoked,
}

/// The pause that an error recommends before a retry, in seconds. One byte keeps the error small.
#[derive(Clone, Copy, Debug)]
pub struct RetryPause(u8);

impl RetryPause {
    pub(crate) const MIN: RetryPause = RetryPause(1);

    /// Some clients give up at once if the pause exceeds their own timeout.
    const MAX: RetryPause = RetryPause(10);

    /// Returns the pause for a problem that has lasted for `age`. `Retry-After` replaces a client's
    /// own backoff, and a pause as long as the age doubles with each retry.
    pub(crate) fn for_age(age: Duration) -> RetryPause {
        let seconds = u8::try_from(age.as_secs()).unwrap_or(u8::MAX);
        RetryPause(seconds.clamp(RetryPause::MIN.0, RetryPause::MAX.0))
    }
}

/// Returns a [`LockError::InvalidOption`].
pub(crate) fn invalid(option: &'static str, reason: impl Into<String>) -> LockError {
    LockError::InvalidOption {
        option,
        reason: reason.into(),
    }
}

impl LockError {
    /// Returns a [`LockError::Store`] for a single attempt. `operation` completes the sentence
    /// "could not ..".
    pub(crate) fn store(operation: impl Into<String>, source: StoreError) -> LockError {
        LockError::Store {
            operation: operation.into(),
            attempts: 1,
            source,
            pause: RetryPause::MIN,
        }
    }

    /// Returns the error for a thread that couldn't be started. `user` names what needed it.
    pub(crate) fn no_thread(user: &str, error: &std::io::Error) -> LockError {
        LockError::store(
            format!("start a thread for {user}"),
            StoreError::permanent(error.to_string()),
        )
    }

    /// Returns `true` if somebody else holds the lock. For a web service, this is a 409.
    pub fn is_busy(&self) -> bool {
        matches!(self, LockError::Busy { .. })
    }

    /// Returns `true` if the lock was lost while the function ran. Some of its work may be done.
    pub fn is_lost(&self) -> bool {
        matches!(self, LockError::Lost { .. })
    }

    /// Returns `true` if the key can't be used. Keys are made of arguments, so this is often an end
    /// user's mistake: an empty name, or one that is too long. For a web service, this is a 400.
    pub fn is_invalid_key(&self) -> bool {
        matches!(self, LockError::InvalidKey { .. })
    }

    /// Returns `true` if the same call may succeed later, although nobody fixes anything: the lock
    /// is busy, too many calls wait, the store didn't answer, or `settle` hasn't passed yet. A lost
    /// lock isn't transient, because the function has run in part.
    pub fn is_transient(&self) -> bool {
        match self {
            LockError::Busy { .. } | LockError::Overloaded { .. } => true,
            LockError::InDoubt { retry_after, .. } => retry_after.is_some(),
            LockError::Store { source, .. } => source.is_transient(),
            _ => false,
        }
    }

    /// Returns `true` if a client should send its request again, after [`retry_after`](Self::retry_after).
    /// Beyond the
    /// [transient](Self::is_transient) errors, these are a lost lock, a shutdown, and any failure of
    /// the store: the request was valid, and another replica or a later attempt may serve it.
    ///
    /// After a lost lock, the function has run in part. [`#[once]`][once] makes that retry safe.
    ///
    /// [once]: https://docs.rs/distlock/latest/distlock/attr.once.html
    pub fn is_retryable(&self) -> bool {
        self.is_transient() || self.is_lost() || self.http_status() == 503
    }

    /// Returns how long to pause before a retry, or `None` if the error isn't
    /// [retryable](Self::is_retryable). The pause is in whole seconds, so `as_secs` gives the value
    /// of the header `Retry-After`.
    ///
    /// The pause grows from 1 to 10 seconds with the age of the outage or of the holder's work, as
    /// far as this lock manager can tell. So a client with eight retries outlasts half a minute.
    /// For a key in doubt, the pause is the rest of `settle`.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), distlock::LockError> {
    /// let locks = distlock::LockManager::in_memory();
    /// let _guard = locks.lock("order:42").acquire().await?;
    ///
    /// let busy = locks.lock("order:42").acquire().await.unwrap_err();
    /// let header = busy.retry_after().map(|pause| ("Retry-After", pause.as_secs()));
    /// assert_eq!(header, Some(("Retry-After", 1)));
    /// # Ok(()) }
    /// ```
    pub fn retry_after(&self) -> Option<Duration> {
        let pause = match self {
            LockError::InDoubt { retry_after, .. } => (*retry_after)?,
            LockError::Busy { pause, .. }
            | LockError::Store { pause, .. }
            | LockError::Overloaded { pause, .. } => Duration::from_secs(pause.0.into()),
            _ if self.is_retryable() => Duration::ZERO,
            _ => return None,
        };

        // Round up, so that the retry doesn't come a moment too early.
        let seconds = pause
            .as_secs()
            .saturating_add(u64::from(pause.subsec_nanos() > 0));
        Some(Duration::from_secs(seconds.max(1)))
    }

    /// Returns the HTTP status for this error. Don't send its text along: that names hosts and
    /// keys. With the Cargo feature `tower`, an axum handler can return the error itself.
    ///
    /// | Status | Errors |
    /// |---|---|
    /// | 400 | [`InvalidKey`](Self::InvalidKey) |
    /// | 404 | [`UnknownJob`](Self::UnknownJob) |
    /// | 409 | [`Busy`](Self::Busy). Add `Retry-After`, or an `IdempotencyLayer` around the handler saves the response |
    /// | 422 | [`DifferentRequest`](Self::DifferentRequest) with other parameters or keys |
    /// | 503 | [`Store`](Self::Store), [`Overloaded`](Self::Overloaded), [`NoReplica`](Self::NoReplica), [`ShuttingDown`](Self::ShuttingDown), and [`InDoubt`](Self::InDoubt) with a `retry_after` |
    /// | 500 | [`Lost`](Self::Lost) and any other `InDoubt`, whose outcome is unknown, [`UnreadableResult`](Self::UnreadableResult), and mistakes in the program, such as a `DifferentRequest` after the function has moved |
    pub fn http_status(&self) -> u16 {
        match self {
            LockError::InvalidKey { .. } => 400,
            LockError::UnknownJob { .. } => 404,
            LockError::Busy { .. } => 409,
            LockError::DifferentRequest {
                is_other_function: false,
                ..
            } => 422,
            LockError::Store { .. }
            | LockError::Overloaded { .. }
            | LockError::NoReplica { .. }
            | LockError::ShuttingDown
            | LockError::InDoubt {
                retry_after: Some(_),
                ..
            } => 503,
            _ => 500,
        }
    }
}

/// The beginning of the reason of a [`LockError::DifferentRequest`] that is `in_doubt`.
pub(crate) const IN_DOUBT: &str = "there is no result yet, but an attempt in doubt, and ";

impl Error for LockError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            // The store's error is part of the text already; its cause is not.
            LockError::Store { source, .. } => source.source(),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::{LockError, LostReason, invalid};
    use crate::store::StoreError;

    #[test]
    fn only_a_valid_request_is_retryable() {
        let in_doubt = |retry_after| LockError::InDoubt {
            key: "k".to_owned(),
            owner: "web-1".to_owned(),
            since: UNIX_EPOCH,
            expires: None,
            retry_after,
        };
        let lost = LockError::Lost {
            key: "k".to_owned(),
            reason: LostReason::Expired,
            held_for: Duration::ZERO,
        };
        for (error, is_retryable) in [
            (lost, true),
            (LockError::ShuttingDown, true),
            (LockError::store("ask", StoreError::permanent("no")), true),
            (in_doubt(Some(Duration::from_secs(1))), true),
            (in_doubt(None), false),
            (invalid("ttl", "too short"), false),
            (LockError::NotInstalled, false),
        ] {
            assert_eq!(error.is_retryable(), is_retryable, "{error}");
            let pause = is_retryable.then_some(Duration::from_secs(1));
            assert_eq!(error.retry_after(), pause, "{error}");
        }

        let settling = in_doubt(Some(Duration::from_millis(19_001)));
        assert_eq!(settling.retry_after(), Some(Duration::from_secs(20)));
    }

    /// `clippy::result_large_err` would otherwise fire in every crate that returns one.
    #[test]
    fn the_error_stays_small_enough_to_return_by_value() {
        assert!(
            size_of::<LockError>() <= 104,
            "{} bytes",
            size_of::<LockError>()
        );
    }
}
