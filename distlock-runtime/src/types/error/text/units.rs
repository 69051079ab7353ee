//! Formats the durations and counts in error messages.

use std::time::Duration;

/// Formats a duration in a human-readable form, such as `21.4s` or `512ms`.
pub(super) fn brief(duration: Duration) -> String {
    let millis = duration.as_millis();
    if millis < 1_000 {
        format!("{millis}ms")
    } else {
        format!("{:.1}s", duration.as_secs_f64())
    }
}

/// Formats a duration that may be long, rounded down: `364 days`, `23 hours`, `21.4s`.
pub(super) fn coarse(duration: Duration) -> String {
    match duration.as_secs() / 3_600 {
        0..2 => brief(duration),
        hours @ 2..48 => format!("{hours} hours"),
        hours => format!("{} days", hours / 24),
    }
}

/// Formats a number of attempts.
pub(super) fn times(attempts: u32) -> String {
    if attempts == 1 {
        "1 attempt".to_owned()
    } else {
        format!("{attempts} attempts")
    }
}
