//! Derives from a call's options how long it may wait for a busy lock.

use std::time::Duration;

use crate::sim::programs::program::Level;

/// The shortest and the longest pause before a retry, with any generated `backoff` and its jitter.
const MIN_PAUSE: Duration = Duration::from_millis(49);
const MAX_PAUSE: Duration = Duration::from_millis(2_400);

/// How a user waits for a busy lock.
#[derive(Clone, Copy)]
pub(super) struct Patience {
    pub(super) queues: bool,
    pub(super) retries: bool,
    pub(super) min: Duration,
    pub(super) max: Duration,
}

impl Patience {
    pub(super) fn exactly(wait: Duration) -> Patience {
        Patience {
            queues: !wait.is_zero(),
            retries: false,
            min: wait,
            max: wait,
        }
    }

    /// `LockRequest` doesn't have the default `wait` of `#[once]`.
    pub(super) fn of(level: &Level, uses_builder: bool) -> Patience {
        let settle = level.given("settle", level.settle).unwrap_or_default();
        let has_default = level.has("once") && !level.has("retry") && !uses_builder;
        let default = has_default.then(|| 3 * level.ttl() + settle);
        let wait = level
            .given("wait", level.wait)
            .or(default)
            .unwrap_or_default();

        match level.given("retry", level.retry) {
            None => Patience::exactly(wait),
            // A retry follows sooner if the holder's lease is about to expire. A nested call retries
            // once for its caller's keys, and once for the others.
            Some(retry) if wait.is_zero() => Patience {
                retries: retry > 0,
                max: 2 * retry * MAX_PAUSE,
                ..Patience::exactly(wait)
            },
            Some(retry) => Patience {
                min: wait.min(retry * MIN_PAUSE),
                max: wait.min(retry * MAX_PAUSE),
                ..Patience::exactly(wait)
            },
        }
    }
}
