//! Computes how long a session, and therefore its ephemeral nodes, is guaranteed to last.
//!
//! Only the leader expires sessions. A follower reports its active clients to the leader twice per
//! tick, but it confirms their writes between those reports. A confirmed write therefore doesn't
//! prove that the leader has extended the session, which may expire right afterwards.
//!
//! For this reason, a heartbeat doesn't count immediately. When its reply arrives, it becomes
//! *pending*. It is confirmed when the leader answers another heartbeat that was sent at least
//! [`PROPAGATION`] after that reply, because the follower's report has reached the leader by then.
//! The session is then guaranteed to last for one session timeout from when the first heartbeat was
//! sent.

use std::collections::VecDeque;
use std::time::Duration;

use crate::base::clock::Time;

/// The interval between heartbeats.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(1);

/// The time within which a follower reports a request to the leader. Enough for a `tickTime` of up
/// to 4 s.
const PROPAGATION: Duration = Duration::from_secs(2);

/// The time by which the session timeout must exceed a ttl. The margin is needed because the latest
/// confirmed heartbeat can be up to four intervals old.
pub(super) const MARGIN: Duration = Duration::from_secs(5);

/// The evidence that a session is alive, from the heartbeats of one connection.
pub(super) struct Liveness {
    /// The session timeout that the server has granted.
    timeout: Duration,
    /// The latest time at which the leader is known to have seen the session alive.
    known: Time,
    /// The send and reply times of the heartbeats that aren't confirmed yet, oldest first.
    pending: VecDeque<(Time, Time)>,
}

impl Liveness {
    /// Starts tracking a session whose connect request was sent at `connect_sent`. Unlike a
    /// heartbeat, that request reaches the leader directly, so it immediately proves that the
    /// session was alive.
    pub(super) fn new(connect_sent: Time, timeout: Duration) -> Liveness {
        Liveness {
            timeout,
            known: connect_sent,
            pending: VecDeque::new(),
        }
    }

    /// Records the reply to a heartbeat, which may confirm earlier heartbeats.
    pub(super) fn answered(&mut self, sent: Time, now: Time) {
        while let Some(&(earlier, answered)) = self.pending.front()
            && sent.saturating_since(answered) >= PROPAGATION
        {
            self.known = earlier;
            self.pending.pop_front();
        }

        self.pending.push_back((sent, now));
    }

    /// Returns the time until which the session is certain to last.
    pub(super) fn until(&self) -> Time {
        self.known.saturating_add(self.timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time::from_nanos(millis * 1_000_000)
    }

    #[test]
    fn regular_heartbeats_maintain_the_safety_margin() {
        let mut liveness = Liveness::new(at(0), Duration::from_secs(40));
        for sent in (1..30).map(|beat| beat * 1_010) {
            assert!(liveness.until() >= at(sent + 10 + 35_000), "at {sent}");
            liveness.answered(at(sent), at(sent + 10));
        }
    }

    #[test]
    fn one_reply_after_a_pause_does_not_yet_prove_liveness() {
        let mut liveness = Liveness::new(at(0), Duration::from_secs(40));
        for (sent, until) in [
            (1_000, 40_000),
            (39_000, 41_000),
            (40_000, 41_000),
            (41_100, 79_000),
        ] {
            liveness.answered(at(sent), at(sent + 10));
            assert_eq!(liveness.until(), at(until));
        }
    }
}
