//! Wall-clock timestamps. Due times are in whole seconds, while operator commands and the starts of
//! runs are recorded in milliseconds. Each unit has its own type, so that the two can't be compared
//! by mistake.

use std::ops::Add;
use std::time::{Duration, SystemTime};

use crate::base::clock::{from_unix_millis, unix_millis};

/// A time in seconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Seconds(pub(super) u64);

/// A time in milliseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Millis(pub(super) u64);

impl Seconds {
    pub(super) const NEVER: Seconds = Seconds(u64::MAX);

    pub(super) fn now() -> Seconds {
        Millis::now().seconds()
    }

    pub(super) fn millis(self) -> Millis {
        Millis(self.0.saturating_mul(1_000))
    }

    /// Returns the second before this one.
    pub(super) fn before(self) -> Seconds {
        Seconds(self.0.saturating_sub(1))
    }

    /// Returns the time elapsed from `earlier` to `self`, or zero if `earlier` is after `self`.
    pub(super) fn since(self, earlier: Seconds) -> Duration {
        Duration::from_secs(self.0.saturating_sub(earlier.0))
    }

    /// Returns the time until the wall clock reaches `self`, or zero if `self` is in the past.
    pub(super) fn remaining(self) -> Duration {
        self.millis().since(Millis::now())
    }
}

impl Millis {
    pub(super) fn now() -> Millis {
        Millis(unix_millis())
    }

    pub(super) fn seconds(self) -> Seconds {
        Seconds(self.0 / 1_000)
    }

    /// Returns the time elapsed from `earlier` to `self`, or zero if `earlier` is after `self`.
    pub(super) fn since(self, earlier: Millis) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }

    /// Converts to a `SystemTime`. Returns `None` if the value is 0 or out of range for a date.
    pub(super) fn to_system_time(self) -> Option<SystemTime> {
        from_unix_millis(self.0)
    }
}

impl Add<Duration> for Seconds {
    type Output = Seconds;

    fn add(self, time: Duration) -> Seconds {
        Seconds(self.0.saturating_add(time.as_secs()))
    }
}

impl Add<Duration> for Millis {
    type Output = Millis;

    fn add(self, time: Duration) -> Millis {
        Millis(self.0.saturating_add(saturating_millis(time)))
    }
}

/// Converts `time` to whole milliseconds, saturating at `u64::MAX`.
pub(super) fn saturating_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
