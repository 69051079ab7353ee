//! The timing calculations for a lease. This module doesn't read the clock or do any I/O.
//!
//! - A lease is measured from before its request was sent, because the server may have set the lock
//!   at any time after that. The holder's deadline is therefore earlier than the server's by at
//!   least the drift margin.
//! - A renewal is due one *period*, which is a third of the `ttl`, after the previous renewal was
//!   sent. The first renewal is due after a random delay of between half a period and a full
//!   period.
//! - Only one renewal is in flight at a time. A failed renewal is retried after a short pause,
//!   until the deadline passes.

use std::time::Duration;

use crate::LostReason;
use crate::base::clock::Time;
use crate::types::options::Settings;

/// Returns the deadline of a lease that was set or extended by a request sent at `sent`.
///
/// The drift margin allows for clocks that run at different speeds. It is 1% of the `ttl` plus
/// 2 ms, as in the description of Redlock
/// (<https://redis.io/docs/latest/develop/clients/patterns/distributed-locks/>).
pub(crate) fn deadline(sent: Time, ttl: Duration) -> Time {
    let drift = (ttl / 100).saturating_add(Duration::from_millis(2));
    sent.saturating_add(ttl.saturating_sub(drift))
}

/// The upper limit of [`head_start`].
const MAX_HEAD_START: Duration = Duration::from_millis(500);

/// The outcome of a renewal.
#[derive(Clone, Copy)]
pub(super) enum Verdict {
    /// The lease was extended.
    Extended,
    /// The server no longer has our token.
    Lost,
    /// The request failed or timed out, so the state of the lock is unknown.
    Unknown,
    /// The request appears to have been lost, because the store has answered a later one. Detecting
    /// this has already taken a while, so the retry doesn't need a pause.
    Overtaken,
}

/// The watchdog's next step for a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Renew,
    /// The next renewal is due, but the previous one is still in flight.
    Await,
    GiveUp(LostReason),
}

/// The renewal state of a held lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RenewalState {
    ttl: Duration,
    /// When the lease expires, unless it is renewed.
    deadline: Time,
    /// When `max_hold` runs out. Renewals don't extend this.
    hold_limit: Time,
    /// When the next renewal is due. `None` while a reply is overdue, or if renewals are disabled.
    renewal: Option<Time>,
    /// Whether a renewal is in flight.
    is_sent: bool,
    /// Whether the last renewal failed, so that the next one follows a pause.
    has_failed: bool,
    /// The time at which renewals stop.
    renewed_until: Time,
}

impl RenewalState {
    /// Returns the initial state for a lock that was granted to a request sent at `sent`. `jitter`
    /// is a random number from 0 to 1, which spreads out the renewals of locks that were acquired
    /// together.
    pub(crate) fn start(sent: Time, settings: &Settings, jitter: f64) -> RenewalState {
        let half = period(settings.ttl) / 2;
        let first = sent.saturating_add(half + fraction(half, jitter));

        RenewalState {
            ttl: settings.ttl,
            deadline: deadline(sent, settings.ttl),
            hold_limit: hold_limit(sent, settings),
            renewal: settings.watchdog.then_some(first),
            is_sent: false,
            has_failed: false,
            renewed_until: Time::FAR_FUTURE,
        }
    }

    /// Returns a copy of this state whose renewals stop at `until`.
    pub(crate) fn renewed_until(self, until: Time) -> RenewalState {
        RenewalState {
            renewed_until: until,
            ..self
        }
    }

    /// Returns a copy of this state whose `max_hold` is measured from `now`.
    #[cfg(feature = "idempotent")]
    pub(super) fn held_from(self, now: Time, settings: &Settings) -> RenewalState {
        RenewalState {
            hold_limit: hold_limit(now, settings),
            ..self
        }
    }

    /// Returns the state for the next local holder, whose `max_hold` is measured from `now`.
    ///
    /// If a renewal is in flight, its reply will go to the previous holder's lease, so another
    /// renewal is due immediately.
    pub(crate) fn passed_on(self, now: Time, settings: &Settings) -> RenewalState {
        let due = if self.is_sent {
            now
        } else {
            self.renewal.unwrap_or(now)
        };
        let renewal = settings.watchdog.then_some(due);

        RenewalState {
            hold_limit: hold_limit(now, settings),
            renewal,
            is_sent: false,
            renewed_until: Time::FAR_FUTURE,
            ..self
        }
    }

    /// Returns a copy of this state whose next renewal is due at `now`, unless one is in flight.
    pub(super) fn due_at(mut self, now: Time) -> RenewalState {
        if !self.is_sent {
            self.renewal = self.renewal.map(|due| due.min(now));
        }
        self
    }

    /// Returns the state for a lease that covers the locks of both `self` and `other`.
    pub(crate) fn earliest(self, other: RenewalState) -> RenewalState {
        RenewalState {
            deadline: self.deadline.min(other.deadline),
            // `None` sorts first, and makes the next holder renew immediately.
            renewal: self.renewal.min(other.renewal),
            is_sent: self.is_sent || other.is_sent,
            ..self
        }
    }

    /// Returns whether enough of the lease is left at `now` to start another function with it.
    pub(super) fn is_fresh(&self, now: Time) -> bool {
        self.end().saturating_since(now) >= self.ttl / 2
    }

    /// Returns the time at which the lease has to be given up.
    pub(crate) fn end(&self) -> Time {
        self.deadline.min(self.hold_limit)
    }

    /// Returns the time of the next action, which is either a renewal or the end of the lease.
    pub(crate) fn next(&self) -> Time {
        self.renewal()
            .map_or(self.end(), |renewal| renewal.min(self.end()))
    }

    /// Returns the action that is due at `now`, if any. A renewal may be sent up to [`head_start`]
    /// early, but is never sent for a lease that is over.
    pub(super) fn action(&self, now: Time) -> Option<Action> {
        if self.end() <= now {
            let reason = if self.hold_limit < self.deadline {
                LostReason::HeldTooLong
            } else {
                LostReason::Expired
            };
            return Some(Action::GiveUp(reason));
        }

        // The full head start could be longer than the pause after a failure.
        let mut head_start = head_start(self.ttl);
        if self.has_failed {
            head_start = head_start.min(pause(self.ttl, 0.0) / 2);
        }

        let soon = now.saturating_add(head_start);
        let action = if self.is_sent {
            Action::Await
        } else {
            Action::Renew
        };
        let is_due = self.renewal().is_some_and(|renewal| renewal <= soon);
        is_due.then_some(action)
    }

    /// Returns when the next renewal is due, if one is planned.
    pub(crate) fn renewal(&self) -> Option<Time> {
        self.renewal.filter(|renewal| *renewal < self.renewed_until)
    }

    /// Records that a renewal is being sent at `now`. The next renewal is planned as if this one
    /// had succeeded, so that a normal reply doesn't have to move the lease in the schedule.
    pub(super) fn sent(&mut self, now: Time) {
        debug_assert!(!self.is_sent, "a lease has one renewal in flight");
        self.is_sent = true;
        self.renewal = Some(now.saturating_add(period(self.ttl)));
    }

    /// Records that a reply is overdue. No renewal is planned until it arrives.
    pub(super) fn awaits(&mut self) {
        self.renewal = None;
    }

    /// Applies the verdict for a renewal that was sent at `sent` and whose outcome became known at
    /// `now`.
    pub(super) fn answered(&mut self, verdict: Verdict, sent: Time, now: Time, jitter: f64) {
        self.is_sent = false;
        self.has_failed = matches!(verdict, Verdict::Unknown);
        match verdict {
            Verdict::Extended => {
                self.deadline = self.deadline.max(deadline(sent, self.ttl));
                self.renewal = Some(sent.saturating_add(period(self.ttl)));
            }
            Verdict::Unknown => self.renewal = Some(now.saturating_add(pause(self.ttl, jitter))),
            Verdict::Overtaken => self.renewal = Some(now),
            Verdict::Lost => {}
        }
    }
}

/// Returns how early a renewal may be sent in order to share a batch with one that is due. This
/// turns thousands of individual commands into a few batches.
fn head_start(ttl: Duration) -> Duration {
    (period(ttl) / 16).min(MAX_HEAD_START)
}

/// Returns the interval between two renewals.
fn period(ttl: Duration) -> Duration {
    ttl / 3
}

/// Returns the end of `max_hold` for a lock that was acquired at `acquired`.
fn hold_limit(acquired: Time, settings: &Settings) -> Time {
    settings.max_hold.map_or(Time::FAR_FUTURE, |max_hold| {
        acquired.saturating_add(max_hold)
    })
}

/// Returns the backoff after a failed renewal, which is a thirtieth of the `ttl` plus up to the
/// same amount of jitter. Before the jitter is added, the backoff is clamped to between 5 and
/// 250 ms. This avoids overloading a struggling server, while still leaving time for several
/// retries.
fn pause(ttl: Duration, jitter: f64) -> Duration {
    let base = (ttl / 30).clamp(Duration::from_millis(5), Duration::from_millis(250));
    base + fraction(base, jitter)
}

/// Returns `time * share`. `Duration::mul_f64` rounds exactly, which is too slow for every call.
#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the cast saturates"
)]
fn fraction(time: Duration, share: f64) -> Duration {
    Duration::from_nanos((time.as_secs_f64() * share * 1e9) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::options::{Defaults, Options};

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
    fn the_deadline_is_earlier_than_the_servers_by_the_drift_margin() {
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
            let progress = RenewalState::start(SENT, &settings, jitter);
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
    fn a_renewal_counts_from_its_request_and_never_shortens_the_lease() {
        let settings = settings(Options::new());
        let mut progress = RenewalState::start(SENT, &settings, 1.0);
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
    fn a_renewal_with_an_unknown_outcome_is_retried_until_the_deadline() {
        let settings = settings(Options::new());
        let mut progress = RenewalState::start(SENT, &settings, 1.0);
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
    fn an_overtaken_renewal_is_retried_immediately() {
        let mut progress = RenewalState::start(SENT, &settings(Options::new()), 1.0);
        progress.sent(after(1_000));
        progress.answered(Verdict::Overtaken, after(1_000), after(2_500), 1.0);
        assert_eq!(progress.next(), after(2_500));
        assert_eq!(progress.end(), after(2_968));
    }

    #[test]
    fn an_expired_lease_is_not_renewed() {
        let settings = settings(Options::new());
        let progress = RenewalState::start(SENT, &settings, 1.0);
        assert_eq!(
            progress.action(after(5_000)),
            Some(Action::GiveUp(LostReason::Expired))
        );
    }

    #[test]
    fn without_the_watchdog_only_the_deadline_is_scheduled() {
        let settings = settings(Options::new().watchdog(false));
        let progress = RenewalState::start(SENT, &settings, 0.5);
        assert_eq!(progress.next(), after(2_968));
        assert_eq!(progress.action(after(2_967)), None);
    }

    #[test]
    fn a_lease_runs_out_after_its_renewals_stop() {
        let settings = settings(Options::new());
        let mut progress = RenewalState::start(SENT, &settings, 1.0).renewed_until(after(1_500));
        assert_eq!(progress.action(after(1_000)), Some(Action::Renew));
        progress.answered(Verdict::Extended, after(1_000), after(1_001), 0.0);
        assert_eq!(progress.action(after(2_500)), None);
        assert_eq!(progress.next(), after(3_968));
    }

    #[test]
    fn max_hold_applies_even_if_the_lease_is_renewed() {
        let settings = settings(Options::new().max_hold(Duration::from_secs(4)));
        let mut progress = RenewalState::start(SENT, &settings, 1.0);
        progress.answered(Verdict::Extended, after(3_500), after(3_500), 0.0);
        assert_eq!(progress.next(), after(4_000));
        assert_eq!(
            progress.action(after(4_000)),
            Some(Action::GiveUp(LostReason::HeldTooLong))
        );
    }
}
