//! The options of a call, once each has its value.

use std::time::Duration;

use super::{OnLost, Release};
use crate::Backoff;
use crate::store::LockMode;

/// The default. A store that is slow, as under load or on a busy disk, may need two round trips of
/// over a second.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(3);

/// The manager's values for what a call does not set.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Defaults {
    pub(crate) ttl: Duration,
    pub(crate) wait: Option<Duration>,
    pub(crate) retry: u32,
    pub(crate) backoff: Backoff,
    pub(crate) release: Release,
    pub(crate) command_timeout: Duration,
    pub(crate) max_waiters: usize,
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
        }
    }
}

/// What holds for one lock: every option has its value, and every value is within its limits.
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
    /// The retries that the call itself asks for. The manager's default is for those who don't
    /// wait.
    pub(crate) wait_retry: Option<u32>,
    pub(crate) fencing_token: bool,
    pub(crate) reentrant: bool,
    pub(crate) watchdog: bool,
    pub(crate) min_hold: Option<Duration>,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) on_lost: OnLost,
    pub(crate) release: Release,
    /// For how long the result is kept, if it's saved.
    pub(crate) idempotent: Option<Duration>,
    pub(crate) at_most_once: bool,
    /// Set if the call can recover from doubt.
    #[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
    pub(crate) settle: Option<Duration>,
    pub(crate) leads: bool,
    /// Never more than a third of the ttl, so that a lost answer leaves time for another try.
    pub(crate) command_timeout: Duration,
}

impl Settings {
    /// The settings of a call that will not be made.
    pub(crate) fn nothing() -> Settings {
        Settings {
            reentrant: true,
            ..Settings::default()
        }
    }

    /// For how long to wait for another call of the same task, which is as long as for anybody
    /// else.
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

    /// How long to wait in the queue: at most for `wait`, and no longer than the attempts of
    /// `retry` would take.
    pub(crate) fn wait_budget(&self, wait: Duration) -> Duration {
        let Some(retry) = self.wait_retry else {
            return wait;
        };
        let mut pauses = self.backoff.pauses();
        // By then the pauses have long reached their longest.
        let single = retry.min(1_000);
        let sum = (0..single)
            .map(|_| pauses.next(None))
            .fold(Duration::ZERO, Duration::saturating_add);
        wait.min(sum.saturating_add(pauses.next(None).saturating_mul(retry - single)))
    }
}
