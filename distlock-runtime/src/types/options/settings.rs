//! The lock manager's defaults, and the resolved options of a call.

use std::num::NonZeroUsize;
use std::time::Duration;

use super::background::Origin;
use super::{OnLost, Release};
use crate::Backoff;
use crate::store::LockMode;

/// The default command timeout. Under load or on a busy disk, a store may need two round trips of
/// over a second each.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(3);

/// The lock manager's values for the options that a call doesn't set.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Defaults {
    pub(crate) ttl: Duration,
    pub(crate) wait: Option<Duration>,
    pub(crate) retry: u32,
    pub(crate) backoff: Backoff,
    pub(crate) release: Release,
    pub(crate) command_timeout: Duration,
    pub(crate) max_waiters: usize,
    /// How often jobs poll for triggers, or `None` if they don't poll.
    pub(crate) trigger_poll: Option<Duration>,
}

impl Default for Defaults {
    fn default() -> Defaults {
        Defaults {
            ttl: Duration::from_secs(30),
            wait: None,
            retry: 0,
            backoff: Backoff::default(),
            release: Release::default(),
            command_timeout: COMMAND_TIMEOUT,
            max_waiters: 250_000,
            trigger_poll: Some(super::TRIGGER_POLL),
        }
    }
}

/// The resolved options of one call. Defaults are filled in, and all values are within their
/// limits.
#[derive(Clone, Copy, Debug, Default)]
#[allow(
    clippy::struct_excessive_bools,
    reason = "each is an option of its own"
)]
pub(crate) struct Settings {
    pub(crate) mode: LockMode,
    pub(crate) ttl: Duration,
    pub(crate) retry: u32,
    pub(crate) backoff: Backoff,
    pub(crate) wait: Option<Duration>,
    /// The call's own `retry`, which caps its `wait`. The lock manager's default `retry` applies
    /// only to calls that don't wait.
    pub(crate) wait_retry: Option<u32>,
    pub(crate) fencing_token: bool,
    pub(crate) reentrant: bool,
    pub(crate) watchdog: bool,
    pub(crate) min_hold: Option<Duration>,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) on_lost: OnLost,
    pub(crate) release: Release,
    /// How long the result is stored, if the call is idempotent.
    pub(crate) idempotent: Option<Duration>,
    pub(crate) at_most_once: bool,
    /// Whether the request that acquires the lock can also write the at-most-once mark. This
    /// requires the function's body to start immediately after the lock is acquired.
    pub(crate) marks_with_lock: bool,
    /// How long a key stays in doubt, if this differs from the `idempotent` duration.
    #[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
    pub(crate) keep_doubt: Option<Duration>,
    /// The `settle` time, if the call has `recover`.
    #[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
    pub(crate) settle: Option<Duration>,
    /// Whether to omit the warning that advises `on_drop` when a plain call is dropped.
    pub(crate) is_quiet_on_drop: bool,
    /// Whether the call has an explicit `on_drop = cancel`, so that `finish_on_drop` doesn't protect
    /// it. A call that saves a result is protected regardless.
    pub(crate) cancels_on_drop: bool,
    pub(crate) origin: Origin,
    /// Whether the call is a standby, which only waits to take over from a leader or a running job.
    /// A standby may wait indefinitely, and doesn't need to be served in FIFO order.
    pub(crate) is_standby: bool,
    /// The address of the transaction that the function borrows from its caller.
    pub(crate) transaction: Option<NonZeroUsize>,
    /// The timeout of a request. It is at most a third of the ttl, so that a lost reply leaves time
    /// for a retry.
    pub(crate) command_timeout: Duration,
}

impl Settings {
    /// Returns placeholder settings, for a call that won't be made.
    pub(crate) fn nothing() -> Settings {
        Settings {
            reentrant: true,
            ..Settings::default()
        }
    }

    /// Returns whether the call saves a result without writing a mark, and therefore has to check
    /// that its key isn't in doubt. The keys of a job's records never have a mark.
    pub(crate) fn checks_for_doubt(&self) -> bool {
        self.idempotent.is_some() && !self.at_most_once && !self.origin.uses_own_record()
    }

    /// Returns whether the call reads or writes its key's mark before its function starts.
    pub(crate) fn uses_mark(&self) -> bool {
        self.at_most_once || self.checks_for_doubt()
    }

    /// Returns how long to wait for a lock held by another call in the same task. This is the same
    /// time that `wait` or `retry` would allow for any other holder.
    pub(crate) fn nested_wait_budget(&self) -> Duration {
        match self.wait {
            Some(wait) => self.wait_budget(wait),
            None => Settings {
                wait_retry: Some(self.retry),
                ..*self
            }
            .wait_budget(Duration::MAX),
        }
    }

    /// Waits and retries as `other` does, if that takes longer.
    pub(crate) fn wait_at_least_like(&mut self, other: &Settings) {
        if other.nested_wait_budget() > self.nested_wait_budget() {
            self.wait = other.wait;
            self.wait_retry = other.wait_retry;
            self.retry = other.retry;
            self.backoff = other.backoff;
        }
    }

    /// Returns how long to wait in the queue. This is `wait`, capped at the sum of the retry delays
    /// if the call sets its own `retry`.
    pub(crate) fn wait_budget(&self, wait: Duration) -> Duration {
        let Some(retry) = self.wait_retry else {
            return wait;
        };

        let mut pauses = self.backoff.pauses();
        // Add up at most 1,000 delays individually. By then, the backoff has reached its maximum,
        // so the total of the remaining delays can be computed by multiplying.
        let single = retry.min(1_000);
        let sum = (0..single)
            .map(|_| pauses.next(None))
            .fold(Duration::ZERO, Duration::saturating_add);
        wait.min(sum.saturating_add(pauses.next(None).saturating_mul(retry - single)))
    }
}
