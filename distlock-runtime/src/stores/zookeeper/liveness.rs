//! Until when a session certainly lasts, and with it its nodes.
//!
//! Only the leader ends sessions. A follower tells it of its clients twice a tick, and confirms
//! their writes in between. So a write may be confirmed just before its session ends. A request
//! counts once the leader has answered another one that was sent a tick later.

use std::collections::VecDeque;
use std::time::Duration;

use crate::clock::Time;

pub(super) const HEARTBEAT: Duration = Duration::from_secs(1);

/// Enough for a `tickTime` of up to 4 s.
const PROPAGATION: Duration = Duration::from_secs(2);

/// By how much a session must outlast a ttl: what is certain is up to four heartbeats old.
pub(super) const MARGIN: Duration = Duration::from_secs(5);

pub(super) struct Liveness {
    timeout: Duration,
    /// The leader knows that the session was alive then.
    known: Time,
    /// When each later heartbeat was sent, and answered.
    pending: VecDeque<(Time, Time)>,
}

impl Liveness {
    /// A connect reaches the leader itself.
    pub(super) fn new(connect_sent: Time, timeout: Duration) -> Liveness {
        Liveness {
            timeout,
            known: connect_sent,
            pending: VecDeque::new(),
        }
    }

    pub(super) fn answered(&mut self, sent: Time, now: Time) {
        while let Some(&(earlier, answered)) = self.pending.front()
            && sent.saturating_since(answered) >= PROPAGATION
        {
            self.known = earlier;
            self.pending.pop_front();
        }
        self.pending.push_back((sent, now));
    }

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
    fn heartbeats_keep_the_margin() {
        let mut liveness = Liveness::new(at(0), Duration::from_secs(40));
        for sent in (1..30).map(|beat| beat * 1_010) {
            assert!(liveness.until() >= at(sent + 10 + 35_000), "at {sent}");
            liveness.answered(at(sent), at(sent + 10));
        }
    }

    #[test]
    fn an_answer_after_a_pause_proves_nothing_yet() {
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
