//! The schedules in a job's state, and the rule for catching up on a missed run.
//!
//! A job can have several schedules during a rolling deployment, or while a canary is running. A
//! schedule is added when a replica starts with it. It is removed when another schedule reaches a
//! due time, if one of its own due times has passed without any replica reaching it.
//!
//! When a replica starts, it runs the job for its latest past due time, and no earlier ones, if
//! both of these conditions hold:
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

/// The cap on the number of schedules in a state, not counting the writer's.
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

    /// Treats `schedule` as new if it returns after being replaced by another schedule. For
    /// example, a job may change from nightly to weekly, and back again before any weekly run. The
    /// nights in between aren't missed runs.
    ///
    /// This is only for a replica that changes schedules at run time. A canary that has come and
    /// gone leaves the same state, and then a replica that starts has to catch up.
    pub(in crate::jobs) fn retire_if_replaced(&mut self, schedule: &Schedule, now: Seconds) {
        let own = schedule.to_string();

        // If a replica has come to a due time since the replacement, the schedule may be in use.
        if own != self.deployed
            && let Some(replaced) = self.schedules.get(&self.deployed)
            && let Some(due) = self.unreached_due_time(schedule, now)
            && (self.reached..due).contains(replaced)
        {
            self.schedules.remove(&own);
        }
    }

    /// Removes the job. A replica that comes later finds a new job, and so catches nothing up.
    ///
    /// The pause and the cursors stay, because a replica may still have the job.
    pub(in crate::jobs) fn unregister(&mut self) {
        self.schedule.clear();
        self.schedules.clear();
        self.deployed.clear();

        // The history keeps these runs. They must cause no repeat and no alarm.
        let reported = self.added.len();
        self.interrupt();
        self.added.truncate(reported);
        self.last.take_if(|run| run.outcome == JobOutcome::Failed);
    }

    /// Returns whether the job has been [removed](Self::unregister), and no replica has put it back.
    pub(in crate::jobs) fn is_removed(&self) -> bool {
        !self.is_job() && self.writes > 0
    }

    /// Returns whether the job has been removed since a replica last registered it. A replica that
    /// still has the job may have put it back.
    pub(in crate::jobs) fn is_forgotten(&self) -> bool {
        self.deployed.is_empty()
    }

    /// Ensures that the last writes of a stopped job neither put a forgotten job back, nor make
    /// its `schedule` the current one in place of its successor's. `start_within` is that of the
    /// state before the write.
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

    /// Makes `schedule` the current one. If it is new, its due times count after `start`. A start
    /// after `now` comes from a clock that was wrong.
    fn adopt(&mut self, schedule: &Schedule, start: Seconds, now: Seconds) {
        self.schedule = schedule.to_string();
        self.start_within = schedule.start_within;

        let since = self.schedules.remove(&self.schedule).unwrap_or(start);
        while self.schedules.len() > MAX_SCHEDULES {
            self.schedules.pop_last();
        }
        self.schedules.insert(self.schedule.clone(), since.min(now));
    }

    /// Adds to the history the due times that the previous schedule has missed before `schedule` was
    /// deployed. Only now is it certain that no replica of the old deployment comes to them.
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

    /// Records that `schedule` has come to `due`. Removes each other schedule with a due time
    /// between `reached` and `due`: no replica has come to it, so the schedule isn't deployed.
    pub(super) fn retire_schedules(&mut self, schedule: &Schedule, due: Seconds, now: Seconds) {
        let (own, reached) = (schedule.to_string(), self.reached);
        self.schedules.retain(|other, since| {
            *other == own || next_due(other, reached.max(*since)).is_some_and(|next| next >= due)
        });
        self.adopt(schedule, due.before(), now);
    }

    /// Returns the latest due time of `schedule` up to `time`, unless a replica has come to it.
    pub(in crate::jobs) fn unreached_due_time(
        &self,
        schedule: &Schedule,
        time: Seconds,
    ) -> Option<Seconds> {
        let first = schedule.next(self.unreached_after(schedule)?)?;
        (first <= time).then(|| schedule.latest(first, time))
    }

    /// Returns the time after which no replica has come to a due time of `schedule`. Returns `None`
    /// if the schedule is new to the state, and so has missed nothing.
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

    /// Returns the latest due time of `schedule` up to `start`, if it has to be caught up.
    ///
    /// For example, a replica with `@hourly` starts at 8:03. The state has `every 3600s` since
    /// yesterday, and `done` is 7:00. Then 8:00 was due under an active schedule, and is returned.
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

/// Returns the first due time of a saved schedule after `after`. Returns `None` also if this
/// process can't parse the schedule.
fn next_due(schedule: &str, after: Seconds) -> Option<Seconds> {
    Schedule::parse(schedule)?.next(after)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::value::Format;

    /// The history also knows a finished run, but only until later runs have replaced it there.
    #[test]
    fn a_due_time_that_is_done_is_not_caught_up() {
        let hours = |count: u64| Seconds(3_600 * count);
        let missed_if_done = |done| {
            let state = State {
                schedules: [("every 3600s".to_owned(), hours(1))].into(),
                done,
                ..State::parse(serde_json::Value::Null)
            };
            let twice_a_day = Schedule::every(Duration::from_secs(12 * 3_600));
            state.missed_due_time(&twice_a_day, hours(20))
        };

        assert_eq!(missed_if_done(hours(11)), Some(hours(12)));
        assert_eq!(missed_if_done(hours(12)), None);
    }
}
