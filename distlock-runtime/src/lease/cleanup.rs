use std::time::Duration;

use tokio::sync::oneshot;

use super::pending::PendingRelease;
use super::{Lease, Retention};
use crate::clock::Time;
use crate::request::Acquisition;
use crate::store::{Released, StoreError};

/// For how long a request that had no answer may still be on its way, counted from when the store
/// answers again.
const MAX_DELAY: Duration = Duration::from_secs(10);

/// The pause before a release is repeated for the first time.
pub(super) const FIRST_PAUSE: Duration = Duration::from_millis(50);

/// Locks that a call has left in the store, or may have. If the call has a result, that is saved
/// first.
pub(super) struct Cleanup {
    pub(super) acquisition: Acquisition,
    /// Set if only the result is left, and a call still holds the locks. It learns whether the
    /// result was saved.
    pub(super) holder: Option<(Option<Retention>, oneshot::Sender<bool>)>,
    /// The lease of a call that has ended with a result. It is renewed until the result is saved or
    /// given up.
    pub(super) lease: Option<Lease>,
    /// When the store first refused the result.
    pub(super) refused_at: Option<Time>,
    /// Set if a call is releasing the locks in the background. It's dropped when they are free.
    pub(super) pending: Option<PendingRelease>,
    /// Whether the next local caller may take the locks over.
    pub(super) is_parked: bool,
    /// Whether the release has been reported, so that repeating it says nothing new.
    pub(super) is_reported: bool,
    /// Whether the locks were already left to expire once, during an outage that has now ended.
    pub(super) is_overdue: bool,
    /// When the store frees the locks by itself.
    pub(super) expires: Time,
    /// Until when a request may still be on its way.
    pub(super) until: Time,
    pub(super) streak: Streak,
}

/// How many answers in a row were of the last one's kind.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Streak {
    Unanswered(u32),
    Unsettled(u32),
}

/// What follows on an answer.
#[derive(PartialEq)]
pub(super) enum Next {
    Done,
    At(Time),
    /// The locks expire before another release would be due.
    LeftToExpire,
}

impl Cleanup {
    /// Locks that nobody has released yet.
    pub(super) fn new(acquisition: Acquisition) -> Cleanup {
        // With a result to save, the lock is kept until that is done.
        let ttl = acquisition.request.settings.ttl;
        let lasts = acquisition
            .result()
            .map_or(ttl, |result| result.keep.max(ttl));
        let expires = Time::after(lasts);

        Cleanup {
            acquisition,
            holder: None,
            lease: None,
            refused_at: None,
            pending: None,
            is_parked: false,
            is_reported: false,
            is_overdue: false,
            expires,
            until: expires,
            streak: Streak::Unanswered(0),
        }
    }

    /// Notes that the result is saved or given up. What is left is a plain release, which is
    /// repeated for one ttl at most.
    pub(super) fn forget_result(&mut self) {
        self.acquisition = self.acquisition.saving(None);
        self.expires = Time::after(self.acquisition.request.settings.ttl);
    }

    /// An outage that holds the first attempt back counts as its failure.
    pub(super) fn note_outage(&mut self) {
        if self.streak == Streak::Unanswered(0) {
            self.streak = Streak::Unanswered(1);
        }
    }

    /// Notes a refusal of the result. Other callers are kept out for one ttl from the first
    /// refusal, as after a crash.
    pub(super) fn is_refused_for_a_ttl(&mut self, now: Time) -> bool {
        now.saturating_since(*self.refused_at.get_or_insert(now))
            >= self.acquisition.request.settings.ttl
    }

    /// Locks that were released, while a request for them may still be on its way.
    pub(super) fn unsettled(acquisition: Acquisition) -> Cleanup {
        let mut cleanup = Cleanup {
            is_reported: true,
            ..Cleanup::new(acquisition)
        };
        cleanup.streak = cleanup.begin_unsettled(Time::now());
        cleanup
    }

    /// Whether the locks may be held now, as far as is known. Otherwise a request that is late may
    /// still bring them.
    pub(super) fn is_urgent(&self) -> bool {
        matches!(self.streak, Streak::Unanswered(_))
    }

    /// Takes in an answer, known at `now`, and says what follows.
    pub(super) fn answered(&mut self, answer: Result<Released, &StoreError>, now: Time) -> Next {
        if answer.is_ok() {
            self.is_reported = true;
            self.pending = None;
        }
        self.streak = match (answer, self.streak) {
            (Ok(Released { settled: true, .. }), _) => return Next::Done,
            (Ok(_), Streak::Unsettled(count)) => Streak::Unsettled(count.saturating_add(1)),
            (Ok(_), Streak::Unanswered(_)) => self.begin_unsettled(now),
            (Err(_), Streak::Unanswered(count)) => Streak::Unanswered(count.saturating_add(1)),
            (Err(_), Streak::Unsettled(_)) => Streak::Unanswered(0),
        };
        let at = now.saturating_add(self.streak.pause(self.acquisition.request.settings.ttl));
        let until = if self.is_urgent() {
            self.expires
        } else {
            self.until
        };
        if at > until {
            Next::LeftToExpire
        } else {
            Next::At(at)
        }
    }

    fn begin_unsettled(&mut self, now: Time) -> Streak {
        self.until = self.expires.min(now.saturating_add(MAX_DELAY));
        Streak::Unsettled(0)
    }
}

impl Streak {
    fn pause(self, ttl: Duration) -> Duration {
        let (count, max_pause) = match self {
            Streak::Unanswered(count) => (count, Duration::from_millis(500).min(ttl / 4)),
            // The longer nothing has come, the less likely something still will.
            Streak::Unsettled(count) => (count, ttl / 4),
        };
        FIRST_PAUSE
            .saturating_mul(2_u32.saturating_pow(count))
            .min(max_pause)
    }
}
