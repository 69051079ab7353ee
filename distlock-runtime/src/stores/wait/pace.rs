//! How often a waiter polls the store.

use std::time::Duration;

use crate::clock::Time;
use crate::store::Lock;

/// Up to this many waiters ask by themselves. That finds a free lock one request sooner.
pub(crate) const BATCH_THRESHOLD: usize = 16;

/// The longest pause. It is less than a third of any [`waiter_timeout`].
const MAX_PAUSE: Duration = Duration::from_millis(300);

/// The bounds for the pause of the first waiter, if no notifications come.
const MIN_PAUSE: Duration = Duration::from_millis(1);
pub(crate) const MAX_FIRST_PAUSE: Duration = Duration::from_millis(50);

/// For how long a silent waiter keeps its position, in a store that forgets it afterwards. A
/// heartbeat that is as slow as the command timeout allows must not cost the position. The upper
/// bound limits what a crashed waiter costs the others.
pub(crate) fn waiter_timeout(lock: &Lock<'_>) -> Duration {
    lock.timeout
        .clamp(Duration::from_secs(1), Duration::from_secs(5))
}

#[derive(Clone, Copy)]
pub(crate) struct Pace {
    /// How many waiters are before this one.
    pub(crate) ahead: u32,
    /// When the queue last moved.
    pub(crate) moved: Time,
}

impl Pace {
    /// Without notifications, the pause grows with the position, and with the time for which the
    /// queue hasn't moved.
    pub(crate) fn pause(self, is_notified: bool, now: Time) -> Duration {
        if is_notified {
            return MAX_PAUSE;
        }
        let of_first = (now.saturating_since(self.moved) / 8).clamp(MIN_PAUSE, MAX_FIRST_PAUSE);
        (of_first * self.ahead.saturating_mul(2).saturating_add(1)).min(MAX_PAUSE)
    }

    /// Nobody is notified when a lease expires, so the first waiter asks then.
    pub(crate) fn before_expiry(self, pause: Duration, remaining: Duration) -> Duration {
        if self.ahead == 0 {
            pause.min(remaining.saturating_add(MIN_PAUSE))
        } else {
            pause
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_slows_with_position_and_time() {
        for (ahead, waited, expected) in [
            (0, 0, 1),
            (3, 0, 7),
            (0, 80, 10),
            (0, 9_000, 50),
            (1, 9_000, 150),
            (u32::MAX, 0, 300),
        ] {
            let (pace, now) = (
                Pace {
                    ahead,
                    moved: Time::default(),
                },
                Time::from_nanos(waited * 1_000_000),
            );
            assert_eq!(
                pace.pause(false, now).as_millis(),
                expected,
                "{ahead} ahead, after {waited} ms"
            );
            assert_eq!(pace.pause(true, now), MAX_PAUSE);
        }
    }
}
