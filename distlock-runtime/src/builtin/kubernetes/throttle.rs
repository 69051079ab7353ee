//! Tracks the `Retry-After` delay requested by an overloaded server.

use std::time::{Duration, SystemTime};

use http::{HeaderMap, StatusCode};

use crate::base::clock::Time;
use crate::base::sync::Mutex;

/// The shortest pause. It also applies if the header is missing or invalid.
const MIN_PAUSE: Duration = Duration::from_secs(1);

/// The longest pause, before jitter. This limits how long a bad header can block all locks.
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// The time until which the server has asked for a pause.
#[derive(Default)]
pub(super) struct Throttle(Mutex<Time>);

impl Throttle {
    /// Returns the remaining pause, or zero.
    pub(super) fn pause(&self) -> Duration {
        self.0.lock().remaining()
    }

    /// Extends the pause if a reply is a 429, or a 503 with `Retry-After`.
    pub(super) fn record(&self, status: StatusCode, headers: &HeaderMap) {
        let header = headers
            .get("retry-after")
            .and_then(|header| header.to_str().ok());
        let is_throttled = status == StatusCode::TOO_MANY_REQUESTS
            || status == StatusCode::SERVICE_UNAVAILABLE && header.is_some();

        if is_throttled {
            // Add jitter, so that processes don't all retry at the same time.
            let pause = retry_after(header.unwrap_or_default(), SystemTime::now())
                .mul_f64(1.0 + fastrand::f64() / 8.0);
            let mut until = self.0.lock();
            *until = Time::after(pause).max(*until);
        }
    }
}

/// Parses the header, which has a number of seconds or an HTTP date.
fn retry_after(header: &str, now: SystemTime) -> Duration {
    let date = || {
        httpdate::parse_http_date(header)
            .ok()?
            .duration_since(now)
            .ok()
    };
    let pause = header
        .trim()
        .parse()
        .ok()
        .map(Duration::from_secs)
        .or_else(date);
    pause.unwrap_or_default().clamp(MIN_PAUSE, MAX_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_accepts_seconds_or_a_date() {
        for (header, seconds) in [
            ("8", 8),
            ("Thu, 01 Jan 1970 00:00:20 GMT", 20),
            ("", 1),
            ("-1", 1),
            ("86400", 60),
        ] {
            assert_eq!(
                retry_after(header, SystemTime::UNIX_EPOCH).as_secs(),
                seconds,
                "{header}"
            );
        }
    }
}
