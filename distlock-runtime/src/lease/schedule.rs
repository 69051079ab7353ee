//! The watchdog's timer queue, which consists of one map of leases and one of cleanups, both
//! ordered by due time. It does no I/O, and is protected by the mutex in `shared.rs`.
//!
//! Invariant: every watched lease has a `RenewalState`, and its key in the map is
//! `(progress.next(), number)`. This allows an entry to be found from the lease alone, but it also
//! means that `next()` must not change while the lease is in the map.
//!
//! A lease stays in the map while its renewal is in flight, so that it expires on time even if no
//! reply arrives. A cleanup is removed from the map while a task is working on it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Lease;
use super::cleanup::{Cleanup, Kind};
use super::timing::{Action, RenewalState, Verdict};
use crate::LostReason;
use crate::base::clock::Time;

/// The maximum number of scheduled cleanups. This is only reached in a long outage during which
/// calls keep failing.
pub(super) const MAX_CLEANUPS: usize = 65_536;

/// The maximum number of leases in one renewal request. This is limited because a server doesn't
/// respond to anybody else while it is processing a batch.
pub(super) const MAX_RENEWALS: usize = 256;

/// The watchdog's work, ordered by time.
#[derive(Default)]
pub(super) struct Schedule {
    /// The watched leases, keyed by `(time of the next action, lease ID)`.
    leases: BTreeMap<(Time, u64), Lease>,
    cleanups: BTreeMap<Due, Cleanup>,
    /// The sequence number of the latest cleanup.
    last_cleanup: u64,
    pub(super) is_shutting_down: bool,
}

/// The key of a cleanup in the schedule: the time at which it should run, and a unique ID.
pub(super) type Due = (Time, u64);

/// The work that is due at one wake-up.
#[derive(Default)]
pub(super) struct Work {
    /// The time at which the work was taken from the schedule.
    pub(super) now: Time,
    /// The leases to renew, each with its due time.
    pub(super) renewals: Vec<(Lease, Time)>,
    /// The leases that have expired.
    pub(super) losses: Vec<(Lease, LostReason)>,
    pub(super) cleanups: Vec<Cleanup>,
}

impl Schedule {
    /// Adds a lease. Returns the time of its next action.
    pub(super) fn watch(&mut self, lease: Lease, progress: RenewalState) -> Time {
        let at = progress.next();
        *lease.progress() = Some(progress);
        if self.is_shutting_down {
            lease.note_shutdown();
        }
        self.leases.insert((at, lease.0.number), lease);
        at
    }

    /// Removes a lease. Returns its renewal state, if it was watched.
    pub(super) fn unwatch(&mut self, lease: &Lease) -> Option<RenewalState> {
        let progress = lease.progress().take()?;
        let entry = self.leases.remove(&(progress.next(), lease.0.number));
        debug_assert!(entry.is_some(), "a lease's progress tells its key");
        Some(progress)
    }

    /// Applies the verdict for a renewal, and returns the time of the lease's next action.
    ///
    /// Does nothing if the lease has been removed in the meantime. If the lock was lost, or the
    /// extension arrived after the deadline, the lease is removed from the schedule and the caller
    /// has to report the loss.
    pub(super) fn answered(
        &mut self,
        lease: &Lease,
        verdict: Verdict,
        sent: Time,
        now: Time,
    ) -> Time {
        let Some(mut progress) = *lease.progress() else {
            return Time::FAR_FUTURE;
        };

        let due = progress.next();
        let end = progress.end();
        progress.answered(verdict, sent, now, fastrand::f64());

        let goes_on = match verdict {
            // `extend` fails for a lease whose call has ended. Such a lease is still in the
            // schedule only because its result is unsaved, so keep renewing it if the reply arrived
            // in time.
            Verdict::Extended => {
                lease.extend(progress.end(), now) || lease.has_ended() && now < end
            }
            Verdict::Unknown | Verdict::Overtaken => true,
            Verdict::Lost => false,
        };

        // The time of the next action is usually unchanged, because `RenewalState::sent` assumed
        // that the renewal would succeed. The lease can then stay where it is in the map.
        if goes_on && progress.next() == due {
            *lease.progress() = Some(progress);
            return due;
        }

        self.unwatch(lease);
        if goes_on {
            self.watch(lease.clone(), progress)
        } else {
            Time::FAR_FUTURE
        }
    }

    /// Returns the watched lease that has a lock with this token.
    pub(super) fn with_token(&self, token: &str) -> Option<Lease> {
        self.leases
            .values()
            .find(|lease| lease.acquisition().has_token(token))
            .cloned()
    }

    /// Schedules a cleanup, and returns its key. Returns the cleanup as the error if the schedule
    /// is full.
    pub(super) fn add(&mut self, cleanup: Cleanup, at: Time) -> Result<Due, Box<Cleanup>> {
        if self.cleanups.len() >= MAX_CLEANUPS {
            return Err(Box::new(cleanup));
        }

        self.last_cleanup += 1;
        let due = (at, self.last_cleanup);
        self.cleanups.insert(due, cleanup);
        Ok(due)
    }

    /// Removes and returns the cleanup for the lock with this token, if that lock is waiting to be
    /// handed over to the next local caller.
    pub(super) fn take_parked(&mut self, token: &str) -> Option<Cleanup> {
        let (due, _) = self.cleanups.iter().find(|(_, cleanup)| {
            matches!(cleanup.kind, Kind::HandOver) && cleanup.acquisition.has_token(token)
        })?;
        self.take_back(*due)
    }

    /// Removes a cleanup. Returns `None` if it is gone, for example because it became due.
    pub(super) fn take_back(&mut self, due: Due) -> Option<Cleanup> {
        self.cleanups.remove(&due)
    }

    /// Returns the work that is due at `now`, and marks its renewals as sent.
    pub(super) fn take_due(&mut self, now: Time) -> Work {
        let mut work = Work {
            now,
            ..Work::default()
        };

        while let Some(first) = self.leases.first_entry() {
            // Send renewals early if they are almost due, up to a total of four full batches. This
            // saves wake-ups, each of which starts with cold CPU caches. Raising the limit to eight
            // batches brings no further gain.
            let is_next = first.key().0 <= now || work.renewals.len() < 4 * MAX_RENEWALS;
            let Some(mut progress) = *first.get().progress() else {
                // A stale entry: the lease is no longer watched.
                first.remove();
                continue;
            };
            if !is_next {
                break;
            }
            let Some(action) = progress.action(now) else {
                break;
            };

            let lease = first.remove();
            match action {
                Action::GiveUp(reason) => {
                    *lease.progress() = None;
                    work.losses.push((lease, reason));
                    continue;
                }
                Action::Renew => {
                    work.renewals
                        .push((lease.clone(), progress.renewal().unwrap_or(now)));
                    progress.sent(now);
                }
                Action::Await => progress.awaits(),
            }
            self.watch(lease, progress);
        }

        let later = self
            .cleanups
            .split_off(&(now.saturating_add(Duration::from_nanos(1)), 0));
        work.cleanups
            .extend(std::mem::replace(&mut self.cleanups, later).into_values());

        work
    }

    /// Sets the shutdown flag on every lease, including those that are added later. Returns the
    /// current leases.
    pub(super) fn begin_shutdown(&mut self) -> Vec<Lease> {
        self.is_shutting_down = true;
        for lease in self.leases.values() {
            lease.note_shutdown();
        }
        self.leases.values().cloned().collect()
    }

    /// Removes all leases, and returns them.
    pub(super) fn take_all(&mut self) -> Vec<Lease> {
        for lease in self.leases.values() {
            *lease.progress() = None;
        }
        std::mem::take(&mut self.leases).into_values().collect()
    }

    /// Returns the earliest due time.
    pub(super) fn next(&self) -> Time {
        let firsts = self
            .leases
            .keys()
            .next()
            .into_iter()
            .chain(self.cleanups.keys().next());
        firsts.min().map_or(Time::FAR_FUTURE, |(at, _)| *at)
    }

    pub(super) fn has_urgent_cleanups(&self) -> bool {
        self.cleanups.values().any(Cleanup::is_urgent)
    }

    pub(super) fn has_cleanups(&self) -> bool {
        !self.cleanups.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::lease::phase::Phase;
    use crate::request::{Acquisition, Request};
    use crate::types::options::Settings;

    #[test]
    fn an_unwatched_lease_does_not_block_the_renewal_of_others() {
        let (now, settings) = (
            Time::now(),
            Settings {
                ttl: Duration::from_secs(3),
                watchdog: true,
                ..Settings::nothing()
            },
        );
        let lease = || {
            Lease::new(
                Acquisition::new(Arc::new(Request::nothing())),
                None,
                Box::default(),
                now,
                Phase::Until(Time::FAR_FUTURE),
            )
        };
        let (twice, other, mut schedule) = (lease(), lease(), Schedule::default());
        for spread in [0.0, 0.5] {
            schedule.watch(twice.clone(), RenewalState::start(now, &settings, spread));
        }
        schedule.unwatch(&twice);
        schedule.watch(other, RenewalState::start(now, &settings, 1.0));
        assert_eq!(
            schedule
                .take_due(now.saturating_add(Duration::from_secs(1)))
                .renewals
                .len(),
            1
        );
    }
}
