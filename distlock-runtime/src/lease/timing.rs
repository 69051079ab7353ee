//! The arithmetic of a lease, without a clock and without I/O.
//!
//! A lease counts from before the request that set it was sent, since the server may have set it at
//! any time from then on. So the holder's deadline lies before the server's, by at least the drift.

use std::time::Duration;

use crate::LostReason;
use crate::clock::Time;
use crate::options::Settings;

/// The time by which a lease, set or extended by a request that was sent at `sent`, has to be given
/// up.
///
/// The drift allows for clocks of different speed, by the rule of the Redlock description
/// (<https://redis.io/docs/latest/develop/clients/patterns/distributed-locks/>): a hundredth of the
/// ttl and 2 ms.
pub(crate) fn deadline(sent: Time, ttl: Duration) -> Time {
    let drift = (ttl / 100).saturating_add(Duration::from_millis(2));
    sent.saturating_add(ttl.saturating_sub(drift))
}

/// The longest head start that a renewal may have.
const MAX_HEAD_START: Duration = Duration::from_millis(500);

/// What the server said to a renewal.
#[derive(Clone, Copy)]
pub(super) enum Verdict {
    /// The lease was extended.
    Extended,
    /// The server no longer has our token.
    Lost,
    /// Nothing that could be relied on: no answer, or one that says nothing about the lock.
    Unknown,
}

/// What has to be done next for a lock that is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Renew,
    /// The next renewal would be due, but the last one has had no answer yet.
    Await,
    GiveUp(LostReason),
}

/// How far a held lock has come.
#[derive(Clone, Copy)]
pub(crate) struct Progress {
    ttl: Duration,
    deadline: Time,
    /// By when the lock is given up, however often it is renewed.
    hold_limit: Time,
    /// `None` while the answer to a renewal is late, and where nothing is renewed.
    renewal: Option<Time>,
    /// Whether a renewal is on its way.
    is_sent: bool,
    /// From when on nothing is renewed.
    renewed_until: Time,
}

impl Progress {
    /// Starts with a grant that was asked for at `sent`. `spread` is a random number from 0 to 1:
    /// locks that were taken together are renewed apart.
    pub(crate) fn start(sent: Time, settings: &Settings, jitter: f64) -> Progress {
        let half = period(settings.ttl) / 2;
        let first = sent
            .saturating_add(half)
            .saturating_add(half.mul_f64(jitter));
        Progress {
            ttl: settings.ttl,
            deadline: deadline(sent, settings.ttl),
            hold_limit: hold_limit(sent, settings),
            renewal: settings.watchdog.then_some(first),
            is_sent: false,
            renewed_until: Time::FAR_FUTURE,
        }
    }

    /// Goes on, but without renewals from `until` on.
    pub(crate) fn renewed_until(self, until: Time) -> Progress {
        Progress {
            renewed_until: until,
            ..self
        }
    }

    /// Goes on for another holder of this process, from `now` on. A renewal that was on its way
    /// answers to the earlier one, so another one is due.
    pub(crate) fn passed_on(self, now: Time, settings: &Settings) -> Progress {
        let renewal = settings
            .watchdog
            .then(|| self.renewal.filter(|_| !self.is_sent).unwrap_or(now));
        Progress {
            hold_limit: hold_limit(now, settings),
            renewal,
            is_sent: false,
            renewed_until: Time::FAR_FUTURE,
            ..self
        }
    }

    /// By when the lease has to be given up.
    pub(crate) fn end(&self) -> Time {
        self.deadline.min(self.hold_limit)
    }

    /// When there is something to do next.
    pub(crate) fn next(&self) -> Time {
        self.renewal()
            .map_or(self.end(), |renewal| renewal.min(self.end()))
    }

    /// What there is to do at `now`. Renewals may be early by a head start, and are never sent for
    /// a lease that is over.
    pub(super) fn action(&self, now: Time) -> Option<Action> {
        if self.end() <= now {
            let reason = if self.hold_limit < self.deadline {
                LostReason::HeldTooLong
            } else {
                LostReason::Expired
            };
            return Some(Action::GiveUp(reason));
        }
        let soon = now.saturating_add(head_start(self.ttl));
        let action = if self.is_sent {
            Action::Await
        } else {
            Action::Renew
        };
        self.renewal()
            .filter(|renewal| *renewal <= soon)
            .map(|_| action)
    }

    /// When the next renewal is due, if one is.
    pub(crate) fn renewal(&self) -> Option<Time> {
        self.renewal.filter(|renewal| *renewal < self.renewed_until)
    }

    /// A renewal is sent at `now`. The next one already gets the time that it has after an
    /// extension. So the usual answer doesn't move the lease in the schedule.
    pub(super) fn sent(&mut self, now: Time) {
        self.is_sent = true;
        self.renewal = Some(now.saturating_add(period(self.ttl)));
    }

    /// The answer to a renewal is late. There is no other renewal before it.
    pub(super) fn awaits(&mut self) {
        self.renewal = None;
    }

    /// Takes in the answer, known at `now`, to the renewal that was sent at `sent`.
    pub(super) fn answered(&mut self, verdict: Verdict, sent: Time, now: Time, jitter: f64) {
        self.is_sent = false;
        match verdict {
            Verdict::Extended => {
                self.deadline = self.deadline.max(deadline(sent, self.ttl));
                self.renewal = Some(sent.saturating_add(period(self.ttl)));
            }
            Verdict::Unknown => self.renewal = Some(now.saturating_add(pause(self.ttl, jitter))),
            Verdict::Lost => {}
        }
    }
}

/// How far ahead of its time a renewal is sent, at most, along with another one that is due. It
/// turns thousands of single commands into a few batches.
fn head_start(ttl: Duration) -> Duration {
    (period(ttl) / 16).min(MAX_HEAD_START)
}

fn period(ttl: Duration) -> Duration {
    ttl / 3
}

fn hold_limit(acquired: Time, settings: &Settings) -> Time {
    settings.max_hold.map_or(Time::FAR_FUTURE, |max_hold| {
        acquired.saturating_add(max_hold)
    })
}

/// The pause after a renewal that had no answer: a thirtieth of the ttl, within bounds that spare a
/// server in trouble and still leave time for several tries, and as much again at random.
fn pause(ttl: Duration, jitter: f64) -> Duration {
    let base = (ttl / 30).clamp(Duration::from_millis(5), Duration::from_millis(250));
    base + base.mul_f64(jitter)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::{Defaults, Options};

    const SENT: Time = Time::from_nanos(1_000_000_000_000);

    fn settings(options: Options) -> Settings {
        options
            .ttl(Duration::from_secs(3))
            .resolve(&Defaults::default())
            .unwrap()
    }

    fn after(millis: u64) -> Time {
        SENT.saturating_add(Duration::from_millis(millis))
    }

    #[test]
    fn the_deadline_lies_before_the_servers_by_the_drift() {
        let table = [
            (100, 97),
            (3_000, 2_968),
            (30_000, 29_698),
            (86_400_000, 85_535_998),
        ];
        for (ttl, expected) in table {
            assert_eq!(
                deadline(SENT, Duration::from_millis(ttl)),
                after(expected),
                "ttl {ttl} ms"
            );
        }
        assert_eq!(
            deadline(SENT, Duration::ZERO),
            SENT,
            "a lease that can't be is over at once"
        );
    }

    #[test]
    fn first_renewals_are_spread_over_half_a_period() {
        let settings = settings(Options::new());
        for (jitter, expected) in [(0.0, 500), (0.5, 750), (1.0, 1_000)] {
            let progress = Progress::start(SENT, &settings, jitter);
            assert_eq!(progress.next(), after(expected));
            assert_eq!(progress.action(after(expected)), Some(Action::Renew));
            assert_eq!(
                progress.action(after(expected - 62)),
                Some(Action::Renew),
                "the head start is a sixteenth"
            );
            assert_eq!(progress.action(after(expected - 63)), None);
        }
    }

    #[test]
    fn an_extension_counts_from_the_request_and_never_shortens() {
        let settings = settings(Options::new());
        let mut progress = Progress::start(SENT, &settings, 1.0);
        progress.sent(after(1_000));
        assert_eq!(
            progress.next(),
            after(2_000),
            "the extension leaves it there"
        );
        progress.answered(Verdict::Extended, after(1_000), after(1_900), 0.0);
        assert_eq!(progress.end(), after(3_968));
        assert_eq!(progress.next(), after(2_000));
        progress.answered(Verdict::Extended, after(500), after(2_000), 0.0);
        assert_eq!(progress.end(), after(3_968));
    }

    #[test]
    fn an_unknown_answer_is_no_loss_and_is_tried_again_until_the_deadline() {
        let settings = settings(Options::new());
        let mut progress = Progress::start(SENT, &settings, 1.0);
        progress.sent(after(1_000));
        assert_eq!(progress.action(after(2_000)), Some(Action::Await));
        progress.awaits();
        assert_eq!(progress.next(), after(2_968));
        progress.answered(Verdict::Unknown, after(1_000), after(2_000), 0.0);
        assert_eq!(progress.next(), after(2_100));
        assert_eq!(progress.action(after(2_100)), Some(Action::Renew));
        progress.answered(Verdict::Unknown, after(2_100), after(2_950), 0.0);
        assert_eq!(progress.next(), after(2_968));
        assert_eq!(
            progress.action(after(2_968)),
            Some(Action::GiveUp(LostReason::Expired))
        );
    }

    #[test]
    fn a_renewal_that_is_due_is_not_sent_for_a_lease_that_is_over() {
        let settings = settings(Options::new());
        let progress = Progress::start(SENT, &settings, 1.0);
        assert_eq!(
            progress.action(after(5_000)),
            Some(Action::GiveUp(LostReason::Expired))
        );
    }

    #[test]
    fn without_the_watchdog_only_the_deadline_is_left() {
        let settings = settings(Options::new().watchdog(false));
        let progress = Progress::start(SENT, &settings, 0.5);
        assert_eq!(progress.next(), after(2_968));
        assert_eq!(progress.action(after(2_967)), None);
    }

    #[test]
    fn a_lease_whose_renewals_have_an_end_runs_out_behind_it() {
        let settings = settings(Options::new());
        let mut progress = Progress::start(SENT, &settings, 1.0).renewed_until(after(1_500));
        assert_eq!(progress.action(after(1_000)), Some(Action::Renew));
        progress.answered(Verdict::Extended, after(1_000), after(1_001), 0.0);
        assert_eq!(progress.action(after(2_500)), None);
        assert_eq!(progress.next(), after(3_968));
    }

    #[test]
    fn max_hold_ends_a_lease_that_is_renewed() {
        let settings = settings(Options::new().max_hold(Duration::from_secs(4)));
        let mut progress = Progress::start(SENT, &settings, 1.0);
        progress.answered(Verdict::Extended, after(3_500), after(3_500), 0.0);
        assert_eq!(progress.next(), after(4_000));
        assert_eq!(
            progress.action(after(4_000)),
            Some(Action::GiveUp(LostReason::HeldTooLong))
        );
    }
}
