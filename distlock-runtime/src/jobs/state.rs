//! A job's state, and the rules for changing it. This module never reads the clock or sends a
//! request.
//!
//! # Invariants
//!
//! - Only the holder of the job's lock sets `running`. If the next holder finds it still set, that
//!   run was either interrupted or has an outcome that hasn't been recorded yet.
//! - A run that is removed from `running` or `trigger` is moved to the history, unless it is a
//!   triggered run that is starting.
//! - Recording an outcome is idempotent, so any replica may do it.

mod format;
mod stored;
mod schedules;
mod restore;
mod infer;
mod health;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub use self::health::JobProblem;
pub(super) use self::health::Wait;
pub(super) use self::restore::Repair;
pub(super) use self::stored::{StateRecord, era};
use super::Schedule;
use super::run::{JobOutcome, Run, RunId, SkipReason};
use super::schedule::MAX_SKEW;
use super::time::{Millis, Seconds};

/// The number of runs in the history.
const HISTORY: usize = 20;

/// The length to which errors in the history are truncated. `last` stores a longer version.
const HISTORY_ERROR_CHARS: usize = 160;

/// How long a trigger stays queued while the job is idle and no replica picks it up. The replicas'
/// poll interval is added to this limit.
///
/// The sender normally withdraws the trigger much sooner. The limit is generous because the
/// trigger's timestamp comes from the sender's clock, which may be wrong.
const TRIGGER_PATIENCE: Duration = Duration::from_secs(60);

/// How long after a trigger its run may still start or be repeated.
pub(super) const TRIGGER_WINDOW: Duration = Duration::from_secs(3_600);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct State {
    /// The schedule of the replica that most recently registered or ran the job. Empty if there is
    /// no job.
    pub(super) schedule: String,
    /// All active schedules, each with the time at which it took effect.
    schedules: BTreeMap<String, Seconds>,
    /// The schedule of the replica that registered most recently. Removing the job clears this
    /// field until a replica registers the job again. Older versions don't write it.
    deployed: String,
    /// The name of the job's function on the replica that most recently registered or started a
    /// run. Older versions leave this field unchanged.
    pub(super) function: Option<String>,
    /// The `start_within` of `schedule`.
    pub(super) start_within: Option<Duration>,
    /// How often the most recently registered replica polls for triggers, or `None` if it doesn't
    /// poll.
    pub(super) trigger_poll: Option<Duration>,
    /// How many times the state has been written. Replicas use this to detect lost writes.
    writes: u64,
    /// The [`era`] of the most recent registration.
    era: u64,
    /// The last due time whose run started or was skipped.
    reached: Seconds,
    /// The last due time whose run started.
    pub(super) started: Seconds,
    /// The last due time that won't be attempted again.
    done: Seconds,
    /// The run that has started, and whose outcome isn't recorded.
    pub(super) running: Option<Run>,
    /// The triggered run that hasn't started.
    pub(super) trigger: Option<Run>,
    /// The latest pause, which may be over.
    pub(super) pause: Option<Pause>,
    /// The last finished run and the last successful run. A triggered run is stored here only if it
    /// [makes up for any failed or missed runs](State::ends_alarm).
    pub(super) last: Option<Run>,
    pub(super) success: Option<Run>,
    /// The most recent runs and skips, oldest first.
    pub(super) history: Vec<Run>,
    /// The entries that the current change has added to the history. They aren't saved.
    added: Vec<Run>,
    /// How many runs this replica has [applied to its cached state](State::after_success) without
    /// reading the state from the store. This field isn't saved.
    inferred: usize,
    /// JSON fields that a newer version wrote and this version doesn't recognize.
    unknown: serde_json::Map<String, serde_json::Value>,
}

/// A pause of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pause {
    pub(super) owner: String,
    pub(super) since: Millis,
    /// When the pause ends, or `None` if it lasts until the job is resumed.
    pub(super) until: Option<Millis>,
    /// When an operator last set `until`.
    changed: Millis,
}

impl State {
    /// Returns whether the job is registered. This is `false` for a job that has been removed.
    pub(super) fn is_job(&self) -> bool {
        !self.schedule.is_empty()
    }

    /// Returns the unfinished run, or else the queued trigger.
    pub(super) fn next_in_line(&self) -> Option<&Run> {
        self.running.as_ref().or(self.trigger.as_ref())
    }

    /// Returns the latest state of the run `id`.
    pub(super) fn find(&self, id: RunId) -> Option<&Run> {
        let open = self.running.iter().chain(&self.trigger);
        open.chain(self.history.iter().rev())
            .find(|run| run.id == id)
    }

    /// Returns the pause that is in force at `now`.
    pub(super) fn pause_at(&self, now: Millis) -> Option<&Pause> {
        self.pause
            .as_ref()
            .filter(|pause| pause.until.is_none_or(|until| now < until))
    }

    /// Returns whether a due time falls within the latest pause.
    pub(super) fn was_paused_at(&self, due: Seconds) -> bool {
        let due = due.millis();
        self.pause_at(due).is_some_and(|pause| pause.since <= due)
    }

    /// Begins a pause, or replaces the end of the current one.
    pub(super) fn begin_pause(&mut self, owner: &str, now: Millis, until: Option<Millis>) {
        // The last due time may have fallen within an earlier pause. If no replica has recorded the
        // skip yet, keep the earlier pause's start time so that the run is still skipped.
        let schedule = Schedule::parse(&self.schedule);
        let unreached = schedule.and_then(|it| self.unreached_due_time(&it, now.seconds()));
        let earlier = if unreached.is_some_and(|due| self.was_paused_at(due)) {
            self.pause.as_ref()
        } else {
            self.pause_at(now)
        };

        self.pause = Some(Pause {
            owner: owner.to_owned(),
            since: earlier.map_or(now, |pause| pause.since),
            until,
            changed: now,
        });
    }

    /// Ends the pause that is in force. Returns whether there was one.
    pub(super) fn end_pause(&mut self, now: Millis) -> bool {
        let was_paused = self.pause_at(now).is_some();
        if was_paused && let Some(pause) = &mut self.pause {
            (pause.until, pause.changed) = (Some(now), now);
        }
        was_paused
    }

    /// Applies the changes that are caused by the passage of time. Every reader calls this before
    /// it uses the state.
    pub(super) fn apply_time(&mut self, now: Seconds) {
        self.expire_trigger(now);

        // A resume takes effect immediately, even if the operator's clock is ahead of ours.
        if let Some(pause) = &mut self.pause
            && pause
                .until
                .is_some_and(|until| until <= pause.changed && until.seconds() > now)
        {
            pause.until = Some(now.millis());
        }
    }

    /// Queues the triggered run `id`, unless a run is already queued. Returns the queued run.
    pub(super) fn add_trigger(&mut self, owner: &Arc<str>, id: RunId) -> Run {
        // An earlier request may have added this trigger even though its reply was lost.
        if let Some(known) = self.find(id) {
            return known.clone();
        }

        let queued = self.trigger.get_or_insert_with(|| Run {
            owner: Some(owner.clone()),
            ..Run::new(id, JobOutcome::Queued)
        });
        queued.clone()
    }

    /// Skips the queued trigger if it has waited too long, either for a replica to pick it up or
    /// for another run to finish.
    fn expire_trigger(&mut self, now: Seconds) {
        let Some(Run { id, is_taken, .. }) = self.trigger else {
            return;
        };

        let free_since = if is_taken || self.running.is_some() {
            Some(now)
        } else {
            self.history.last().and_then(|run| run.ended)
        };

        let asked = id.time().seconds();
        let patience = TRIGGER_PATIENCE.saturating_add(self.trigger_poll.unwrap_or_default());
        let patience = free_since.unwrap_or_default().max(asked) + patience;
        if now > patience.min(asked + TRIGGER_WINDOW) {
            self.withdraw_trigger(id, SkipReason::NotTaken, now);
        }
    }

    /// Skips the trigger `id` for `reason`, unless it has started.
    pub(super) fn withdraw_trigger(&mut self, id: RunId, reason: SkipReason, now: Seconds) {
        if self.trigger.take_if(|trigger| trigger.id == id).is_some() {
            self.add_to_history(Run::skipped(id, reason, now));
        }
    }

    /// Records that `run` starts. The caller holds the job's lock.
    pub(super) fn start(&mut self, schedule: &Schedule, run: Run, now: Seconds) {
        debug_assert!(
            self.running.as_ref().is_none_or(|own| own.id == run.id),
            "no run starts before an unfinished one"
        );

        self.interrupt();
        self.trigger.take_if(|trigger| trigger.id == run.id);
        if let Some(due) = run.id.due_time() {
            self.reach(schedule, due, now, now);
            self.started = due;
        }

        self.running = Some(run);
    }

    /// Records the outcome of a run, and that a replica with `schedule` has reached the run's due
    /// time.
    pub(super) fn end(&mut self, schedule: &Schedule, run: &Run, now: Seconds) {
        // `reached` and `done` may have been set by a clock that was ahead and has since been
        // corrected, so ignore them if they are later than `credible_until`.
        //
        // Another replica's clock may still be ahead, so we normally trust times up to `MAX_SKEW`
        // in the future. For a finished run, we trust only times up to `now`. `job::order` allowed
        // that run to start, so it must already have attributed any later run to a wrong clock.
        let credible_until = if run.has_finished() {
            now
        } else {
            now + MAX_SKEW
        };

        let is_in_history = self.has_counted_as_missed(run, credible_until);
        self.advance_cursors(schedule, run, now, credible_until);
        if !is_in_history {
            self.record(run);
        }
    }

    /// Returns `true` if `run` is a skip that the history already includes, so that it isn't
    /// recorded twice. If the job has only one schedule, the history accounts for every due time up
    /// to `reached`.
    fn has_counted_as_missed(&self, run: &Run, credible_until: Seconds) -> bool {
        let RunId::Due { due, attempt: 1 } = run.id else {
            return false;
        };

        let is_running = self.running.as_ref().is_some_and(|own| own.id == run.id);
        let is_reached = (due..=credible_until).contains(&self.reached);
        !run.has_finished() && !is_running && self.schedules.len() == 1 && is_reached
    }

    /// Advances `reached` to the run's due time. Also advances `done`, unless the run will be
    /// retried.
    fn advance_cursors(
        &mut self,
        schedule: &Schedule,
        run: &Run,
        now: Seconds,
        credible_until: Seconds,
    ) {
        let RunId::Due { due, attempt } = run.id else {
            return;
        };

        self.reach(schedule, due, now, credible_until);
        if run.outcome != JobOutcome::Failed || attempt >= schedule.attempts {
            advance(&mut self.done, due, credible_until);
        }
    }

    /// Moves a run to the history, with its outcome.
    pub(super) fn record(&mut self, run: &Run) {
        let own_start = self
            .running
            .take_if(|running| running.id == run.id && running.start == run.start);
        // If `running` still has this ID, its start time didn't match, so `run` is either a skip or
        // another execution of the same run. Either way, the execution in `running` was
        // interrupted.
        if self.running.as_ref().is_some_and(|own| own.id == run.id) {
            self.interrupt();
        }
        self.trigger.take_if(|queued| queued.id == run.id);

        let is_known = |known: &Run| known.id == run.id && known.outcome == run.outcome;
        if self.history.iter().any(is_known) {
            return;
        }

        self.add_to_history(run.clone());
        if run.id.is_trigger() && !self.ends_alarm(run) {
            return;
        }

        // A run that blocked its thread can report its outcome after later runs have finished.
        // Don't let it replace them in `last` or `success`.
        let is_latest = |known: &Option<Run>| {
            own_start.is_some()
                || known
                    .as_ref()
                    .is_none_or(|known| known.id.time() <= run.id.time())
        };
        if run.has_finished() && is_latest(&self.last) {
            self.last = Some(run.clone());
        }
        if run.outcome == JobOutcome::Succeeded && is_latest(&self.success) {
            self.success = Some(run.clone());
        }
    }

    /// Returns whether a triggered run makes up for earlier scheduled runs that failed or were
    /// missed. The run must have succeeded.
    ///
    /// Redoing an older due time doesn't make up for a newer one. Due times that were skipped
    /// during a pause are ignored in this comparison.
    fn ends_alarm(&self, run: &Run) -> bool {
        let history = self.history.iter();
        let unpaused = history.filter(|run| run.skip_reason() != Some(SkipReason::Paused));
        let latest = unpaused
            .filter_map(|run| run.id.due_time())
            .fold(self.started, Seconds::max);

        run.outcome == JobOutcome::Succeeded && run.id.redone().is_none_or(|due| due >= latest)
    }

    /// Moves the run in progress to the history, and marks it as interrupted.
    pub(super) fn interrupt(&mut self) {
        if let Some(run) = self.running.take() {
            self.add_to_history(run.with_outcome(JobOutcome::Interrupted));
        }
    }

    /// Records that a replica has reached `due`, and that the due times between `reached` and `due`
    /// were missed.
    fn reach(&mut self, schedule: &Schedule, due: Seconds, now: Seconds, credible_until: Seconds) {
        self.skip_replaced(schedule, due, now);
        if let Some(after) = self.unreached_after(schedule) {
            self.skip_missed(schedule, after, due.before(), now);
        }
        self.retire_schedules(schedule, due, now);
        advance(&mut self.reached, due, credible_until);
    }

    /// Records the due times after `after` and up to `until` as skipped in the history.
    fn skip_missed(
        &mut self,
        schedule: &Schedule,
        mut after: Seconds,
        until: Seconds,
        now: Seconds,
    ) {
        // Split the due times into three ranges: before, during and after the latest pause.
        let last_second_before = |time: Millis| Millis(time.0.saturating_sub(1)).seconds();
        let pause = self.pause.as_ref();
        let before_pause = pause.map_or(until, |pause| last_second_before(pause.since));
        let in_pause = pause
            .and_then(|pause| pause.until)
            .map_or(until, last_second_before);

        for (end, reason) in [
            (before_pause, SkipReason::Missed),
            (in_pause, SkipReason::Paused),
            (until, SkipReason::Missed),
        ] {
            if let Some((count, due)) = schedule.count(after, end.min(until)) {
                let skip = Run::skipped(RunId::Due { due, attempt: 1 }, reason, now);
                self.add_to_history(Run { count, ..skip });
            }
            after = after.max(end);
        }
    }

    fn add_to_history(&mut self, mut run: Run) {
        self.added.push(run.clone());
        run.error = run
            .error
            .map(|error| error.chars().take(HISTORY_ERROR_CHARS).collect());

        // Consecutive skips for the same reason share an entry. Otherwise a pause would push all
        // runs out of the history.
        let continues = self
            .history
            .last()
            .is_some_and(|last| self.continues(last, &run));
        let earlier = self.history.pop_if(|_| continues);
        run.count = run
            .count
            .saturating_add(earlier.map_or(0, |earlier| earlier.count));

        self.history.push(run);
        self.history
            .drain(..self.history.len().saturating_sub(HISTORY));
    }

    /// Returns whether `earlier` and `next` can share one history entry, because they skip
    /// consecutive due times for the same reason. Replicas sometimes record skips late, so adjacent
    /// entries don't always have consecutive due times.
    fn continues(&self, earlier: &Run, next: &Run) -> bool {
        let (Some(after), Some(due)) = (earlier.id.due_time(), next.id.due_time()) else {
            return false;
        };
        let are_skips = [earlier.outcome, next.outcome] == [JobOutcome::Skipped; 2];
        if !are_skips || earlier.error != next.error || due <= after {
            return false;
        }

        let runs = self.history.iter().chain(&self.running);
        let mut due_times = runs.filter_map(|run| run.id.due_time());
        if due_times.any(|other| after < other && other < due) {
            return false;
        }

        // A pause applies to every schedule, so its skips share one entry even if the schedule
        // changes.
        let is_one_pause = self.was_paused_at(after) && self.was_paused_at(due);
        let has_no_gap = |schedule: Schedule| {
            let between = schedule.count(after, due);
            between.is_none_or(|(count, _)| count <= next.count)
        };
        is_one_pause || Schedule::parse(&self.schedule).is_none_or(has_no_gap)
    }
}

/// Sets `cursor` to `due`, unless the cursor is already between `due` and `credible_until`.
fn advance(cursor: &mut Seconds, due: Seconds, credible_until: Seconds) {
    if *cursor < due || *cursor > credible_until {
        *cursor = due;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::value::Format;

    /// Records these runs, in order, for a job with a period of 4 s. Returns the last due time and
    /// the count of each skip entry.
    fn skips_after(runs: &[(u64, JobOutcome)]) -> Vec<(u64, u64)> {
        let mut state = State::parse(serde_json::Value::Null);
        "every 4s".clone_into(&mut state.schedule);
        for &(due, outcome) in runs {
            let (due, attempt) = (Seconds(due), 1);
            let skip = Run::skipped(RunId::Due { due, attempt }, SkipReason::TooLate, due);
            state.record(&Run { outcome, ..skip });
        }

        let history = state.history.iter();
        let skips = history.filter(|run| run.outcome == JobOutcome::Skipped);
        skips
            .map(|run| (run.id.due().seconds().0, run.count))
            .collect()
    }

    #[test]
    fn only_consecutive_skips_share_an_entry() {
        use JobOutcome::{Skipped, Succeeded};

        let in_a_row = [(4, Skipped), (8, Skipped), (12, Skipped)];
        assert_eq!(skips_after(&in_a_row), [(12, 3)]);

        let around_a_success = [(8, Succeeded), (4, Skipped), (12, Skipped)];
        assert_eq!(skips_after(&around_a_success), [(4, 1), (12, 1)]);

        let around_an_unrecorded_run = [(4, Skipped), (12, Skipped)];
        assert_eq!(skips_after(&around_an_unrecorded_run), [(4, 1), (12, 1)]);

        let in_reverse = [(8, Skipped), (4, Skipped)];
        assert_eq!(skips_after(&in_reverse), [(8, 1), (4, 1)]);
    }
}
