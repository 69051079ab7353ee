//! The monotonic clock for leases and timeouts, and the wall clock.
//!
//! The simulation and `test_util::follow_tokio_clock` replace both clocks with virtual time.

#[cfg(feature = "test-util")]
pub(crate) mod paused;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The maximum duration of a single timer. Before Tokio 1.54, a timer longer than about two years
/// can prevent all other timers on its runtime from firing.
pub(crate) const MAX_TIMER: Duration = Duration::from_hours(365 * 24);

/// An instant, in nanoseconds, on a monotonic clock that keeps running during a suspend.
///
/// A lease continues to run out in the store while the machine is suspended. On Linux,
/// `CLOCK_MONOTONIC` and `std::time::Instant` stop during that time, so a holder that used them
/// would trust a lease that expired long ago. Leases never depend on the wall clock, because NTP
/// can move it backwards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Time(u64);

impl Time {
    pub(crate) const FAR_FUTURE: Time = Time(u64::MAX);

    pub(crate) const fn from_nanos(nanos: u64) -> Time {
        Time(nanos)
    }

    pub(crate) const fn as_nanos(self) -> u64 {
        self.0
    }

    pub(crate) fn now() -> Time {
        #[cfg(test)]
        if let Some(now) = crate::sim::now() {
            return now;
        }
        #[cfg(feature = "test-util")]
        if let Some(now) = paused::now() {
            // Add an offset, because `lease::phase` uses the smallest timestamps as status codes.
            return Time(1_000_000_000).saturating_add(now);
        }

        Time::of_this_machine()
    }

    #[cfg(unix)]
    fn of_this_machine() -> Time {
        #[cfg(any(target_os = "linux", target_os = "android"))]
        const CLOCK: rustix::time::ClockId = rustix::time::ClockId::Boottime;
        // Apple's monotonic clock keeps running during sleep. The BSDs offer nothing better.
        #[cfg(not(any(target_os = "linux", target_os = "android")))]
        const CLOCK: rustix::time::ClockId = rustix::time::ClockId::Monotonic;

        let now = rustix::time::clock_gettime(CLOCK);
        let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
        let nanos = u64::try_from(now.tv_nsec).unwrap_or(0);
        Time(seconds.saturating_mul(1_000_000_000).saturating_add(nanos))
    }

    #[cfg(not(unix))]
    fn of_this_machine() -> Time {
        use std::sync::LazyLock;
        use std::time::Instant;

        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        // Add an offset, because `lease::phase` uses the smallest timestamps as status codes.
        Time(1_000_000_000).saturating_add(START.elapsed())
    }

    /// Returns the time that is `duration` from now.
    pub(crate) fn after(duration: Duration) -> Time {
        Time::now().saturating_add(duration)
    }

    /// Returns the time from now until `self`, or zero if `self` is in the past.
    pub(crate) fn remaining(self) -> Duration {
        self.saturating_since(Time::now())
    }

    /// Returns the time elapsed since `self`, or zero if `self` is in the future.
    pub(crate) fn age(self) -> Duration {
        Time::now().saturating_since(self)
    }

    pub(crate) fn saturating_add(self, duration: Duration) -> Time {
        Time(self.0.saturating_add(nanos(duration)))
    }

    pub(crate) fn saturating_sub(self, duration: Duration) -> Time {
        Time(self.0.saturating_sub(nanos(duration)))
    }

    /// Returns the time from `earlier` until `self`, or zero if `earlier` is after `self`.
    pub(crate) fn saturating_since(self, earlier: Time) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// Returns the wall clock in microseconds since 1970. Unlike a `Time`, it can be compared between
/// processes.
pub(crate) fn unix_micros() -> u64 {
    #[cfg(test)]
    if let Some(now) = crate::sim::now() {
        return (now.as_nanos() / 1_000).saturating_add_signed(crate::sim::here().wall_offset());
    }
    #[cfg(feature = "test-util")]
    if let Some(now) = paused::now() {
        return nanos(now) / 1_000;
    }

    let time = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(time.as_micros()).unwrap_or_default()
}

/// Returns whether the clocks of this thread show virtual time.
#[cfg(feature = "idempotent")]
pub(crate) fn is_virtual() -> bool {
    #[cfg(test)]
    if crate::sim::now().is_some() {
        return true;
    }
    follows_tokio()
}

/// Returns whether an application's test has made the wall clock follow Tokio's clock.
#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
pub(crate) fn follows_tokio() -> bool {
    cfg_select! {
        feature = "test-util" => paused::now().is_some(),
        _ => false,
    }
}

/// Returns the wall clock in milliseconds since 1970.
pub(crate) fn unix_millis() -> u64 {
    unix_micros() / 1_000
}

pub(crate) fn wall_time() -> SystemTime {
    UNIX_EPOCH + Duration::from_micros(unix_micros())
}

/// Converts a stored timestamp to a `SystemTime`. Returns `None` if the timestamp is 0 (unknown) or
/// out of range.
pub(crate) fn from_unix_millis(millis: u64) -> Option<SystemTime> {
    // Another program could have stored any number, so reject dates after the year 9999, which
    // can't be formatted.
    (1..253_402_300_800_000)
        .contains(&millis)
        .then(|| UNIX_EPOCH + Duration::from_millis(millis))
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_never_goes_backwards() {
        let mut last = Time::now();
        for _ in 0..10_000 {
            let now = Time::now();
            assert!(now >= last);
            last = now;
        }
    }

    #[test]
    fn arithmetic_saturates_instead_of_wrapping() {
        let late = Time::from_nanos(u64::MAX - 1);
        assert_eq!(late.saturating_add(Duration::MAX), Time::FAR_FUTURE);
        assert_eq!(
            Time::from_nanos(5).saturating_sub(Duration::MAX),
            Time::from_nanos(0)
        );
        assert_eq!(Time::from_nanos(5).saturating_since(late), Duration::ZERO);
    }
}
