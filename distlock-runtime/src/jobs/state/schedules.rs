//! The schedules in a job's state, and the rule for catching up on a missed run.
//!
//! A job can have several schedules during a rolling deployment, or while a canary is running. A
//! schedule is added when a replica starts with it. If one of its due times passes without any
//! replica starting or skipping that run, the schedule is assumed to be unused. It is then removed
//! when a replica with another schedule handles a later due time.
//!
//! A starting replica catches up on at most one run, for the latest past due time of its schedule.
//! It does so if both of these conditions hold:
//!
//! 1. The due time is after `done`.
//! 2. The same time was due under an active schedule, after that schedule was added.
//!
//! As a result, a new schedule never runs the job for a time before it was deployed, and writing
//! the same schedule differently (`@hourly` instead of `every 3600s`) doesn't cause a missed run.

use std::time::Duration;

use super::State;
use crate::jobs::Schedule;
use crate::jobs::run::JobOutcome;
use crate::jobs::time::Seconds;

/// The maximum number of other schedules that a replica retains when it adds its own schedule to
/// the job's state.
const MAX_SCHEDULES: usize = 15;

impl State {
    /// Records that a replica with `schedule` has started at `start`, in the era `era`.
    pub(in crate::jobs) fn register(
        &mut self,
        schedule: &Schedule,
        start: Seconds,
        era: u64,
        trigger_poll: Option<Duration>,
    ) {
        self.adopt(schedule, start, start);
        self.deployed = self.schedule.clone();
        self.era = era;
        self.trigger_poll = trigger_poll;
    }

    /// Treats `schedule` as new if the job is switching back to it from another schedule. For
    /// example, a job might change from nightly to weekly, and back again before any weekly run.
    /// The nights in between aren't missed runs.
    ///
    /// Only call this on a replica that changes schedules at run time. The state looks the same
    /// after a canary with another schedule was deployed and removed. In that case, the original
    /// schedule stayed in use, so a starting replica does have to catch up.
    pub(in crate::jobs) fn retire_if_replaced(&mut self, schedule: &Schedule, now: Seconds) {
        let own = schedule.to_string();

        // Keep `schedule` if any replica has reached a due time since the replacement was deployed,
        // because that replica may still be using `schedule`.
        if own != self.deployed
            && let Some(replaced) = self.schedules.get(&self.deployed)
            && let Some(due) = self.unreached_due_time(schedule, now)
            && (self.reached..due).contains(replaced)
        {
            self.schedules.remove(&own);
        }
    }

    /// Removes the job. A replica that registers it later treats it as new, and doesn't catch up on
    /// missed runs.
    ///
    /// The pause and the `reached`, `started` and `done` times are preserved, because a replica may
    /// still be scheduling the job.
    pub(in crate::jobs) fn unregister(&mut self) {
        self.schedule.clear();
        self.schedules.clear();
        self.deployed.clear();

        // Clear any unfinished or failed run, so that it doesn't cause a repeat or an alarm. The
        // run remains in the history.
        let reported = self.added.len();
        self.interrupt();
        self.added.truncate(reported);
        self.last.take_if(|run| run.outcome == JobOutcome::Failed);
    }

    /// Returns whether the job has been [removed](Self::unregister), and no replica has put it back.
    pub(in crate::jobs) fn is_removed(&self) -> bool {
        !self.is_job() && self.writes > 0
    }

    /// Returns whether the job has been removed since a replica last registered it. This stays
    /// `true` even if a replica that is still scheduling the job has restored it.
    pub(in crate::jobs) fn is_forgotten(&self) -> bool {
        self.deployed.is_empty()
    }

    /// Adjusts a state that a stopped job is about to write. The write must not bring back a job
    /// that was removed with `remove_job`, or replace a newer schedule with the stopped job's
    /// `schedule`.
    ///
    /// `start_within` is the value that the state had before the write.
    pub(in crate::jobs) fn withdraw(
        &mut self,
        schedule: &Schedule,
        start_within: Option<Duration>,
    ) {
        if self.is_forgotten() {
            return self.unregister();
        }

        self.start_within = start_within;
        let own = schedule.to_string();
        if own != self.deployed && self.schedules.contains_key(&self.deployed) {
            self.schedules.remove(&own);
            self.schedule.clone_from(&self.deployed);
        }
    }

    /// Makes `schedule` the current schedule. A new schedule takes effect after `start`. The
    /// effective time is capped at `now`, because a future time must have come from a wrong clock.
    fn adopt(&mut self, schedule: &Schedule, start: Seconds, now: Seconds) {
        self.schedule = schedule.to_string();
        self.start_within = schedule.start_within;

        let since = self.schedules.remove(&self.schedule).unwrap_or(start);
        while self.schedules.len() > MAX_SCHEDULES {
            self.schedules.pop_last();
        }
        self.schedules.insert(self.schedule.clone(), since.min(now));
    }

    /// Records the due times that the previous schedule missed before `schedule` was deployed. This
    /// can't be done sooner, because a replica of the old deployment might still have run them.
    pub(super) fn skip_replaced(&mut self, schedule: &Schedule, due: Seconds, now: Seconds) {
        let deployed = self.schedules.get(&schedule.to_string());
        let Some(&deployed) = deployed.filter(|since| **since > self.reached) else {
            return;
        };

        let earlier = self
            .schedules
            .iter()
            .filter(|(_, since)| **since < deployed);
        if let Some((previous, &since)) = earlier.max_by_key(|(_, since)| **since)
            && let Some(previous) = Schedule::parse(previous)
        {
            let until = deployed.min(due.before());
            self.skip_missed(&previous, self.reached.max(since), until, now);
        }
    }

    /// Records that a replica with `schedule` has reached `due`, and removes unused schedules.
    ///
    /// If another schedule had a due time between `reached` and `due`, no replica reached that due
    /// time, so the schedule is no longer deployed.
    pub(super) fn retire_schedules(&mut self, schedule: &Schedule, due: Seconds, now: Seconds) {
        let (own, reached) = (schedule.to_string(), self.reached);
        self.schedules.retain(|other, since| {
            *other == own || next_due(other, reached.max(*since)).is_some_and(|next| next >= due)
        });
        self.adopt(schedule, due.before(), now);
    }

    /// Returns the latest due time of `schedule` up to `time`, unless a replica has already reached
    /// it.
    pub(in crate::jobs) fn unreached_due_time(
        &self,
        schedule: &Schedule,
        time: Seconds,
    ) -> Option<Seconds> {
        let first = schedule.next(self.unreached_after(schedule)?)?;
        (first <= time).then(|| schedule.latest(first, time))
    }

    /// Returns the time from which to search for runs of `schedule` that no replica has started or
    /// skipped. Returns `None` for a new schedule, which can't have missed any runs.
    pub(super) fn unreached_after(&self, schedule: &Schedule) -> Option<Seconds> {
        let since = self.schedules.get(&schedule.to_string())?;
        Some(self.reached.max(*since))
    }

    /// Returns whether any active schedule is due at `time`. A schedule that this process can't
    /// parse is assumed to be due.
    pub(in crate::jobs) fn may_be_due_at(&self, time: Seconds) -> bool {
        let mut schedules = self.schedules.keys().map(|text| Schedule::parse(text));
        schedules.any(|schedule| schedule.is_none_or(|it| it.next(time.before()) == Some(time)))
    }

    /// Returns the latest due time of `schedule` up to `start`, if the job has to catch up on it.
    ///
    /// For example, suppose that a replica with `@hourly` starts at 8:03, `every 3600s` has been
    /// active since yesterday, and `done` is 7:00. This returns 8:00, because the job was due then
    /// under an active schedule.
    pub(in crate::jobs) fn missed_due_time(
        &self,
        schedule: &Schedule,
        start: Seconds,
    ) -> Option<Seconds> {
        let settled = self.done.max(*self.schedules.values().min()?);
        let first = schedule
            .next(settled.min(start))
            .filter(|first| *first <= start)?;
        let latest = schedule.latest(first, start);

        let was_due = |(schedule, since): (&String, &Seconds)| {
            next_due(schedule, latest.before().max(*since)) == Some(latest)
        };
        self.schedules.iter().any(was_due).then_some(latest)
    }
}

/// Returns the first due time of a saved schedule after `after`, or `None` if there is none or this
/// process can't parse the schedule.
fn next_due(schedule: &str, after: Seconds) -> Option<Seconds> {
    Schedule::parse(schedule)?.next(after)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::value::Format;

    /// The history also records a finished run, but only until later runs push it out.
    #[test]
    fn a_completed_due_time_is_not_caught_up() {
        let hours = |count: u64| Seconds(3_600 * count);
        let missed_if_done = |done| {
            let state = State {
                schedules: [("every 3600s".to_owned(), hours(1))].into(),
                done,
                ..State::parse(serde_json::Value::Null)
            };
            let twice_a_day = Schedule::every(Duration::from_hours(12));
            state.missed_due_time(&twice_a_day, hours(20))
        };

        assert_eq!(missed_if_done(hours(11)), Some(hours(12)));
        assert_eq!(missed_if_done(hours(12)), None);
    }
}
