use std::collections::BTreeMap;
use std::time::Duration;

use super::Lease;
use super::cleanup::Cleanup;
use super::timing::{Action, Progress, Verdict};
use crate::LostReason;
use crate::clock::Time;

/// How many leftovers may wait to be released. To get there, the store must be away for long, and
/// calls must go on failing.
const MAX_CLEANUPS: usize = 65_536;

/// How many leases are renewed in one request. While a server works on that, it answers nobody
/// else.
pub(super) const MAX_RENEWALS: usize = 256;

/// What the watchdog has to do, in the order of time.
#[derive(Default)]
pub(super) struct Schedule {
    /// Each lease that is watched, by the time at which there is something to do, and its number.
    leases: BTreeMap<(Time, u64), Lease>,
    cleanups: BTreeMap<Due, Cleanup>,
    last_cleanup: u64,
    pub(super) is_shutting_down: bool,
}

/// Where a leftover is in the schedule: when it's due, and a number of its own.
pub(super) type Due = (Time, u64);

/// What is due.
#[derive(Default)]
pub(super) struct Work {
    /// The time for which this was taken out.
    pub(super) now: Time,
    /// With when each was due.
    pub(super) renewals: Vec<(Lease, Time)>,
    pub(super) losses: Vec<(Lease, LostReason)>,
    pub(super) cleanups: Vec<Cleanup>,
}

impl Schedule {
    /// Adds a lease. Returns when the first thing has to be done for it.
    pub(super) fn watch(&mut self, lease: Lease, progress: Progress) -> Time {
        let at = progress.next();
        *lease.progress() = Some(progress);
        if self.is_shutting_down {
            lease.note_shutdown();
        }
        self.leases.insert((at, lease.0.number), lease);
        at
    }

    /// Removes a lease. Returns how far it had come, if it was there.
    pub(super) fn unwatch(&mut self, lease: &Lease) -> Option<Progress> {
        let progress = lease.progress().take()?;
        self.leases.remove(&(progress.next(), lease.0.number));
        Some(progress)
    }

    /// Takes in the answer to a renewal. Leases that were removed meanwhile are left alone. If an
    /// extension comes after the lease is over, the lease leaves the schedule, and the caller has
    /// to report the loss. Returns when the next thing has to be done for the lease.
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
            // A lease that has ended is still watched only while its result is unsaved.
            Verdict::Extended => {
                lease.extend(progress.end(), now) || lease.has_ended() && now < end
            }
            Verdict::Unknown => true,
            Verdict::Lost => false,
        };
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

    /// The lease of a lock that the store knows by `token`.
    pub(super) fn with_token(&self, token: &str) -> Option<Lease> {
        self.leases
            .values()
            .find(|lease| lease.acquisition().has_token(token))
            .cloned()
    }

    /// Adds a leftover, and returns where it is. Hands it back if there are too many.
    pub(super) fn add(&mut self, cleanup: Cleanup, at: Time) -> Result<Due, Box<Cleanup>> {
        if self.cleanups.len() >= MAX_CLEANUPS {
            return Err(Box::new(cleanup));
        }
        self.last_cleanup += 1;
        let due = (at, self.last_cleanup);
        self.cleanups.insert(due, cleanup);
        Ok(due)
    }

    /// Takes back the lock with this token, if it waits for the next local caller.
    pub(super) fn take_parked(&mut self, token: &str) -> Option<Cleanup> {
        let (due, _) = self
            .cleanups
            .iter()
            .find(|(_, cleanup)| cleanup.is_parked && cleanup.acquisition.has_token(token))?;
        self.take_back(*due)
    }

    /// Takes back what was added, unless it was due meanwhile.
    pub(super) fn take_back(&mut self, due: Due) -> Option<Cleanup> {
        self.cleanups.remove(&due)
    }

    /// Takes out what has to be done at `now`.
    pub(super) fn take_due(&mut self, now: Time) -> Work {
        let mut work = Work {
            now,
            ..Work::default()
        };
        while let Some(first) = self.leases.first_entry() {
            // What isn't due yet may fill up four requests. Each wake-up finds the processor's
            // caches cold, but eight are no cheaper.
            let is_next = first.key().0 <= now || work.renewals.len() < 4 * MAX_RENEWALS;
            let Some(mut progress) = *first.get().progress() else {
                // Nobody watches it any more.
                first.remove();
                continue;
            };
            let Some(action) = progress.action(now).filter(|_| is_next) else {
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

    /// Notes a shutdown in each lease, also in later ones. Returns the present ones.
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

    /// When there is something to do next.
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
    use crate::options::Settings;
    use crate::request::{Acquisition, Request};

    #[test]
    fn a_lease_that_nobody_watches_keeps_no_other_one_from_being_renewed() {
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
            schedule.watch(twice.clone(), Progress::start(now, &settings, spread));
        }
        schedule.unwatch(&twice);
        schedule.watch(other, Progress::start(now, &settings, 1.0));
        assert_eq!(
            schedule
                .take_due(now.saturating_add(Duration::from_secs(1)))
                .renewals
                .len(),
            1
        );
    }
}
