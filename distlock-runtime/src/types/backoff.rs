//! Exponential backoff with jitter, for retrying an acquisition.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};

use crate::LockError;
use crate::types::error::invalid;

/// The delays between attempts to acquire a lock.
///
/// Each delay is twice as long as the previous one, until it reaches the maximum. By default, the
/// delays start at 50 ms and grow to 800 ms.
///
/// distlock adds random jitter to each delay, so that callers that started at the same time don't
/// retry at the same time. The jitter is at most 50 ms or the first delay, whichever is shorter.
///
/// Apart from the jitter, a delay is never longer than the time left on the holder's lease.
///
/// # Examples
///
/// ```
/// use distlock::{Backoff, LockManager};
/// use std::time::Duration;
///
/// # fn main() -> Result<(), distlock::LockError> {
/// let backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1))?;
/// let builder = LockManager::builder().backoff(backoff);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
}

impl Backoff {
    /// The shortest allowed first delay (1 ms).
    pub const MIN: Duration = Duration::from_millis(1);
    /// The longest allowed delay (24 hours).
    pub const MAX: Duration = Duration::from_hours(24);

    const MAX_JITTER: Duration = Duration::from_millis(50);

    /// Creates a backoff that starts at `first` and doubles until it reaches `longest`.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::InvalidOption`] unless [`MIN`](Self::MIN) <= `first` <= `longest` <=
    /// [`MAX`](Self::MAX).
    pub fn new(first: Duration, longest: Duration) -> Result<Backoff, LockError> {
        if Backoff::MIN <= first && first <= longest && longest <= Backoff::MAX {
            return Ok(Backoff { first, longest });
        }
        Err(invalid(
            "backoff",
            format!(
                "{first:?} to {longest:?} is not a valid range; the first delay must be at \
                     least 1ms, and the longest delay must be between the first delay and 24h"
            ),
        ))
    }

    /// Creates a backoff from values that the attribute has already validated. Out-of-range values
    /// are clamped to the limits.
    #[doc(hidden)]
    #[must_use]
    pub const fn from_millis(first: u64, longest: u64) -> Backoff {
        const MAX: u64 = 24 * 60 * 60 * 1_000;

        let first = if first < 1 {
            1
        } else if first > MAX {
            MAX
        } else {
            first
        };
        let longest = if longest < first {
            first
        } else if longest > MAX {
            MAX
        } else {
            longest
        };

        Backoff {
            first: Duration::from_millis(first),
            longest: Duration::from_millis(longest),
        }
    }

    /// Returns the longest possible delay after `attempt`, including jitter. The first attempt is
    /// number 1.
    pub(crate) fn max_pause_after(&self, attempt: u32) -> Duration {
        let doubled = attempt.saturating_sub(1);
        let pause = self.first.saturating_mul(2_u32.saturating_pow(doubled));
        pause.min(self.longest).saturating_add(self.jitter())
    }

    /// Returns the upper bound of the jitter.
    fn jitter(&self) -> Duration {
        self.first.min(Backoff::MAX_JITTER)
    }

    pub(crate) fn pauses(&self) -> Pauses {
        let base = ExponentialBuilder::new()
            .with_factor(2.0)
            .with_min_delay(self.first)
            .with_max_delay(self.longest)
            .without_max_times()
            .build();
        Pauses {
            base,
            longest: self.longest,
            jitter: self.jitter(),
            random: fastrand::Rng::new(),
        }
    }
}

impl Default for Backoff {
    fn default() -> Backoff {
        Backoff::from_millis(50, 800)
    }
}

/// The infinite sequence of retry delays for one call.
pub(crate) struct Pauses {
    base: ExponentialBackoff,
    longest: Duration,
    jitter: Duration,
    random: fastrand::Rng,
}

impl Pauses {
    /// Returns the next delay. Before jitter is added, the delay is capped at `remaining`, the time
    /// left on the holder's lease.
    pub(crate) fn next(&mut self, remaining: Option<Duration>) -> Duration {
        let pause = self.base.next().unwrap_or(self.longest);
        let pause = remaining.map_or(pause, |remaining| pause.min(remaining));
        pause + self.jitter.mul_f64(self.random.f64())
    }

    /// Returns a random amount of jitter, without advancing to the next delay.
    pub(crate) fn jitter(&self) -> Duration {
        self.jitter.mul_f64(fastrand::f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn pauses_double_until_they_reach_the_maximum() {
        let mut pauses = Backoff::from_millis(50, 800).pauses();
        for expected in [50, 100, 200, 400, 800, 800, 800] {
            let pause = pauses.next(None);
            // Allow an extra microsecond, because the schedule uses single-precision seconds.
            let low = pause + Duration::from_micros(1);
            assert!(
                low >= expected * MS && pause <= (expected + 51) * MS,
                "{pause:?} where {expected} ms was due"
            );
        }
    }

    #[test]
    fn pauses_never_exceed_max_pause_after() {
        for (first, longest) in [(1, 1), (50, 800), (300, 1_000)] {
            let backoff = Backoff::from_millis(first, longest);
            let mut pauses = backoff.pauses();
            for attempt in 1..100 {
                let (pause, told) = (pauses.next(None), backoff.max_pause_after(attempt));
                assert!(
                    pause <= told + Duration::from_micros(1),
                    "{pause:?} after attempt {attempt}, and not {told:?}"
                );
            }
        }
    }

    #[test]
    fn a_million_attempts_stay_within_the_bounds() {
        for (first, longest) in [
            (1, 1),
            (1, 86_400_000),
            (86_400_000, 86_400_000),
            (1_000, 1_500),
        ] {
            let mut pauses = Backoff::from_millis(first, longest).pauses();
            for _ in 0..1_000_000 {
                let pause = pauses.next(None);
                assert!(!pause.is_zero());
                assert!(
                    pause <= Duration::from_millis(longest) + 50 * MS + Duration::from_secs(1),
                    "{pause:?}"
                );
            }
        }
    }

    #[test]
    fn a_pause_exceeds_the_holders_remaining_lease_by_at_most_the_jitter() {
        let mut pauses = Backoff::from_millis(400, 800).pauses();
        for _ in 0..100 {
            assert!(pauses.next(Some(30 * MS)) <= 80 * MS);
        }
    }

    #[test]
    fn jitter_spreads_out_callers_that_start_together() {
        let first = |_| Backoff::default().pauses().next(None).as_micros();
        let distinct: std::collections::HashSet<_> = (0..100).map(first).collect();
        assert!(
            distinct.len() > 90,
            "only {} different pauses among 100 callers",
            distinct.len()
        );
    }

    #[test]
    fn invalid_bounds_are_rejected() {
        for (first, longest) in [(0, 5), (10, 5), (1, 86_400_001)] {
            let error = Backoff::new(first * MS, longest * MS).unwrap_err();
            assert!(
                matches!(
                    error,
                    LockError::InvalidOption {
                        option: "backoff",
                        ..
                    }
                ),
                "{error}"
            );
        }
        assert!(Backoff::new(Duration::MAX, Duration::MAX).is_err());
    }
}
