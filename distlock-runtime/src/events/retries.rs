//! Warnings about requests that keep failing although the store is up.

use std::fmt::Display;
use std::time::Duration;

use tracing::warn;

use super::ShownKeys;
use super::failures::FailureLog;
use crate::base::clock::Time;
use crate::base::text::OneLine;

/// The minimum time between two warnings from one [`RetryLog`].
const RETRY_SILENCE: Duration = Duration::from_secs(10);

/// Logs the transient errors that one loop retries.
///
/// The circuit breaker can't report these, because its probes may succeed while one kind of request
/// keeps failing.
#[derive(Default)]
pub(crate) struct RetryLog {
    /// The earliest time for the next warning.
    next: Time,
}

impl RetryLog {
    pub(crate) fn failed(
        &mut self,
        log: &FailureLog,
        shown: ShownKeys,
        key: &str,
        error: &dyn Display,
    ) {
        if Time::now() < self.next || !log.allows_transient_warning() {
            return;
        }

        self.next = Time::after(RETRY_SILENCE);
        warn!(
            target: "distlock",
            key = OneLine(&shown.in_event(key)).to_string(),
            // The message may contain the key.
            cause = shown.in_events.then(|| error.to_string()),
            "a request to the store failed; retrying"
        );
    }
}
