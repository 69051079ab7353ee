//! When the watchdog sends a release again. This module doesn't read the clock or do any I/O.
//!
//! A release compares the token, so it is safe to send one more than once, or for a lock that isn't
//! held. A failed release is retried until the lock has expired. An unsettled one is repeated until
//! the store has been responding for [`MAX_DELAY`]. If a request arrives even later, nobody renews
//! the lock that it sets, so that lock expires after its `ttl`.
//!
//! The watchdog always waits the full `command_timeout` for a reply. If a release is lost and `ttl`
//! is shorter than that, the lock expires before the release can be retried.

use std::time::Duration;

use crate::base::clock::Time;

const FIRST_PAUSE: Duration = Duration::from_millis(50);

/// How long a successful release is repeated.
const MAX_DELAY: Duration = Duration::from_secs(10);

/// How many repeats the next local call waits for. They take under a second.
const AWAITED_REPEATS: u32 = 4;

/// A point in the order of a lock manager's events. Two events can have the same time, but not the
/// same tick.
pub(super) type Tick = u64;

/// The outcome of a release.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Answer {
    /// The lock is free, and nothing can bring it back.
    Settled,
    /// The lock is free, but a delayed acquisition may still set it.
    Unsettled,
    Failed,
}

/// The progress of the watchdog's attempts to release one token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Retry {
    pub(super) round: Round,
    /// When the lock would have expired.
    pub(super) expires: Time,
    /// When the repeats end. `None` if the latest release hasn't succeeded.
    repeats_until: Option<Time>,
    /// How many attempts in a row have had the same outcome.
    streak: u32,
    /// When the latest successful release was sent, if local calls have to wait for a later one.
    confirmed: Option<Tick>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Round {
    /// No release has succeeded yet. Only the attempts of this round are reported.
    First,
    Repeat,
    /// The round after an outage.
    Last,
}

impl Retry {
    pub(super) fn first(now: Time, ttl: Duration) -> Retry {
        Retry {
            round: Round::First,
            expires: now.saturating_add(ttl),
            repeats_until: None,
            streak: 0,
            confirmed: None,
        }
    }

    /// Returns the state after an owner's unsettled release, and the time of the first repeat.
    pub(super) fn repeat(now: Time, ttl: Duration) -> (Retry, Time) {
        let retry = Retry {
            round: Round::Repeat,
            ..Retry::last(now, ttl)
        };
        (retry, now.saturating_add(FIRST_PAUSE))
    }

    pub(super) fn last(now: Time, ttl: Duration) -> Retry {
        Retry {
            round: Round::Last,
            repeats_until: Some(now.saturating_add(MAX_DELAY.min(ttl))),
            ..Retry::first(now, ttl)
        }
    }

    /// Returns whether a call that was refused at the tick `refused` has to wait for another repeat.
    /// The delayed request that holds the lock may have arrived after any earlier release.
    pub(super) fn is_awaited_at(self, refused: Tick) -> bool {
        self.streak < AWAITED_REPEATS && self.confirmed.is_some_and(|sent| sent < refused)
    }

    /// Returns the next attempt and its time, or `None` if the time limit comes first.
    pub(super) fn next(
        mut self,
        answer: Answer,
        sent: Tick,
        now: Time,
        ttl: Duration,
    ) -> Option<(Retry, Time)> {
        let (has_failed, was_failing) = (answer == Answer::Failed, self.repeats_until.is_none());
        self.streak = if has_failed == was_failing {
            self.streak.saturating_add(1)
        } else {
            0
        };

        if has_failed {
            self.repeats_until = None;
            let at = now.saturating_add(pause_after_failures(self.streak, ttl));
            return (at <= self.expires).then_some((self, at));
        }

        self.round = self.round.max(Round::Repeat);
        if was_failing || self.confirmed.is_some() {
            self.confirmed = Some(sent);
        }

        // A delayed request becomes less likely as time passes, so these pauses can grow longer.
        let latest = self.expires.min(now.saturating_add(MAX_DELAY));
        let until = *self.repeats_until.get_or_insert(latest);
        let at = now.saturating_add(backoff(self.streak).min(ttl / 4));
        (at <= until).then_some((self, at))
    }
}

/// Returns the pause after this many failed releases or saves. It stays short, because the lock may
/// be blocking other callers.
pub(super) fn pause_after_failures(failures: u32, ttl: Duration) -> Duration {
    let longest = Duration::from_millis(500).min(ttl / 4);
    backoff(failures).min(longest)
}

fn backoff(streak: u32) -> Duration {
    FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(streak))
}
