//! Decides when to treat a connection that has stopped replying as dead.
//!
//! All calls share a connection, but each call has its own timeout, which may be very short if its
//! `wait` or `ttl` is short. A single timeout therefore proves nothing. What matters is how long
//! the connection has gone without a reply to *any* request.
//!
//! | If the connection | it is replaced after being silent for |
//! |---|---|
//! | is in use | the lock manager's command timeout |
//! | was idle, so a firewall may have dropped it | the request's timeout, if connecting is much quicker than that |
//! | carries a renewal | the renewal's timeout, because the lease can't wait |
//!
//! [`Silence::is_too_long`] implements the first two rules. The stores apply the third in their
//! renewals and pings.
//!
//! Only our own Redis client notices a reply that arrives after its caller has given up. With other
//! clients, such a late reply doesn't reset the timer. However, the abandoned request is followed
//! by a release, and the reply to that release does reset it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::base::clock::Time;

/// The minimum time that a connection must be silent before it is replaced, however short the
/// timeouts are.
pub(crate) const MIN_SILENCE: Duration = Duration::from_millis(250);

/// The times of a connection's replies and timeouts, in nanoseconds.
pub(crate) struct Silence {
    /// When the last reply arrived or, before the first reply, when the connection was opened.
    last_reply: AtomicU64,
    /// The send time of the earliest request that has timed out since the last reply, or `u64::MAX`
    /// if there is none.
    first_unanswered: AtomicU64,
}

/// The durations that determine how long a connection may be silent.
#[derive(Clone, Copy)]
pub(crate) struct Tolerance {
    /// The lock manager's command timeout.
    pub(crate) command_timeout: Duration,
    /// How long it took to open the connection.
    pub(crate) handshake: Duration,
}

impl Silence {
    pub(crate) fn new() -> Silence {
        Silence {
            last_reply: Time::now().as_nanos().into(),
            first_unanswered: u64::MAX.into(),
        }
    }

    /// Records a reply to any request.
    pub(crate) fn end(&self) {
        self.last_reply
            .store(Time::now().as_nanos(), Ordering::Relaxed);
        self.first_unanswered.store(u64::MAX, Ordering::Relaxed);
    }

    /// Records that a request received no reply within `timeout`. Returns how long requests have
    /// been waiting without any reply.
    pub(crate) fn record_timeout(&self, timeout: Duration) -> Duration {
        let sent = Time::now().saturating_sub(timeout).as_nanos();
        self.first_unanswered.fetch_min(sent, Ordering::Relaxed);
        self.begin().age()
    }

    /// Returns whether the connection should be replaced. Call this method after recording a
    /// request's `timeout`.
    pub(crate) fn is_too_long(&self, tolerance: Tolerance, timeout: Duration) -> bool {
        let begin = self.begin();

        // Use slightly less than the command timeout, because a request may have used up part of
        // its timeout before it was sent.
        let mut limit = tolerance.command_timeout * 9 / 10;
        let was_idle = begin.saturating_since(self.last_reply()) >= tolerance.command_timeout;
        if was_idle {
            limit = limit.min(timeout.max(2 * tolerance.handshake));
        }

        begin.age() >= limit.max(MIN_SILENCE)
    }

    /// Returns whether a request has timed out and the connection has been silent for a full
    /// command timeout. If so, the next call doesn't need to try this connection.
    pub(crate) fn has_lasted(&self, tolerance: Tolerance) -> bool {
        let begin = self.begin();
        // The first check avoids reading the clock on a healthy connection.
        begin != Time::FAR_FUTURE && begin.age() >= tolerance.command_timeout.max(MIN_SILENCE)
    }

    /// Returns when the silence began, or the far future if the connection isn't silent.
    fn begin(&self) -> Time {
        let first_unanswered = self.first_unanswered.load(Ordering::Relaxed);
        Time::from_nanos(first_unanswered).max(self.last_reply())
    }

    fn last_reply(&self) -> Time {
        Time::from_nanos(self.last_reply.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a timeout closes the connection. All times are in milliseconds.
    fn is_too_long(last_reply_ago: u64, timeout: u64, handshake: u64) -> bool {
        let silence = Silence::new();
        let last_reply = Time::now().saturating_sub(Duration::from_millis(last_reply_ago));
        silence
            .last_reply
            .store(last_reply.as_nanos(), Ordering::Relaxed);

        let tolerance = Tolerance {
            command_timeout: Duration::from_secs(3),
            handshake: Duration::from_millis(handshake),
        };
        let timeout = Duration::from_millis(timeout);
        silence.record_timeout(timeout);
        silence.is_too_long(tolerance, timeout)
    }

    #[test]
    fn a_short_timeout_does_not_close_an_active_connection() {
        assert!(!is_too_long(1_000, 500, 1));
    }

    #[test]
    fn replies_to_other_requests_keep_a_connection_open() {
        assert!(!is_too_long(100, 3_000, 1));
    }

    #[test]
    fn silence_for_the_full_command_timeout_closes_a_connection() {
        assert!(is_too_long(3_000, 3_000, 5_000));
    }

    #[test]
    fn a_short_timeout_closes_an_idle_connection_unless_the_server_is_slow() {
        assert!(is_too_long(5_000, 500, 1));
        assert!(!is_too_long(5_000, 500, 900));
    }
}
