//! Computes a waiter's polling interval.
//!
//! With notifications, a waiter polls only as a heartbeat. Without them, the first waiter polls
//! frequently while the queue is moving, and backs off while it stands still. Waiters further back
//! poll less often.

use std::time::Duration;

use crate::base::clock::Time;
use crate::store::Lock;

/// Heartbeats are batched only if there are more waiters than this. Otherwise, each waiter polls
/// individually, which acquires a free lock with one less request.
pub(crate) const BATCH_THRESHOLD: usize = 16;

/// The longest pause, and the heartbeat interval. It is less than a third of any
/// [`waiter_timeout`].
const MAX_PAUSE: Duration = Duration::from_millis(300);

/// The shortest pause of the first waiter, without notifications.
const MIN_PAUSE: Duration = Duration::from_millis(1);
/// The longest pause of the first waiter, without notifications.
pub(crate) const MAX_FIRST_PAUSE: Duration = Duration::from_millis(50);

/// Returns how long a store keeps a silent waiter's position.
///
/// A waiter must not lose its position just because a heartbeat takes the whole command timeout.
/// The upper bound limits how long a crashed waiter blocks the others.
pub(crate) fn waiter_timeout(lock: &Lock<'_>) -> Duration {
    lock.timeout
        .clamp(Duration::from_secs(1), Duration::from_secs(5))
}

/// A waiter's view of the queue, from which its pauses are computed.
#[derive(Clone, Copy)]
pub(crate) struct Pace {
    /// The number of waiters ahead of this one.
    pub(crate) ahead: u32,
    /// When the waiter last saw its position or the holder change.
    pub(crate) moved: Time,
}

impl Pace {
    /// Returns the pause before the next request. Without notifications, the pause grows with the
    /// number of waiters ahead, and with the time since the queue last moved.
    pub(crate) fn pause(self, is_notified: bool, now: Time) -> Duration {
        if is_notified {
            return MAX_PAUSE;
        }

        let of_first = (now.saturating_since(self.moved) / 8).clamp(MIN_PAUSE, MAX_FIRST_PAUSE);
        (of_first * self.ahead.saturating_mul(2).saturating_add(1)).min(MAX_PAUSE)
    }

    /// Shortens the first waiter's pause so that it retries just after the holder's `remaining`
    /// time is up, because no notification is sent when a lease expires.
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
    fn polling_slows_down_with_queue_position_and_wait_time() {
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
