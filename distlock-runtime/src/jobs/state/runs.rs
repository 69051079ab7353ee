//! Records the starts, outcomes and skips of runs in a job's state.
//!
//! # Invariants
//!
//! - Only the holder of the job's lock sets `running`. If the next holder finds it still set, that
//!   run was either interrupted or has an outcome that hasn't been recorded yet.
//! - A run that is removed from `running` or `trigger` is moved to the history, unless it is a
//!   triggered run that is starting.
//! - Recording an outcome is idempotent, so any replica may do it.
//! - An outcome that may not have been saved never ends a later start of the same run, and a failure
//!   never replaces a success for the same due time.

use super::{HISTORY, State};
use crate::jobs::Schedule;
use crate::jobs::run::{JobOutcome, Run, RunId, SkipReason};
use crate::jobs::schedule::MAX_SKEW;
use crate::jobs::time::{Millis, Seconds};

/// The length to which errors in the history are truncated. `last` stores a longer version.
const HISTORY_ERROR_CHARS: usize = 160;

impl State {
    /// Records that `run` starts. The caller holds the job's lock.
    pub(in crate::jobs) fn start(&mut self, schedule: &Schedule, run: Run, now: Seconds) {
        debug_assert!(
            self.running.as_ref().is_none_or(|own| own.id == run.id),
            "no run starts before an unfinished one"
        );

        self.interrupt();
        self.trigger.take_if(|trigger| trigger.id == run.id);
        if let Some(due) = run.id.due_time() {
            if due > self.started {
                self.skip_retry(schedule, now);
            }
            self.reach(schedule, due, now, now);
            self.started = due;
        }

        self.running = Some(run);
    }

    /// Records that the last due time that has started won't get the retry that it is waiting for.
    fn skip_retry(&mut self, schedule: &Schedule, now: Seconds) {
        let due = self.started;
        if !self.has_succeeded(due)
            && let Some(run) = self
                .history
                .iter()
                .rfind(|it| it.id.due_time() == Some(due))
            && run.outcome == JobOutcome::Failed
            // Once a later due time has been skipped, `done` no longer tells whether a retry was due.
            && (self.done < due || self.done > due && run.id.attempt() < schedule.attempts)
        {
            let attempt = run.id.attempt().saturating_add(1);
            let retry = RunId::Due { due, attempt };
            self.add_to_history(Run::skipped(retry, SkipReason::Overtaken, now));
        }
    }

    /// Like [`end`](Self::end), for the outcome of this replica's own `start`. The store may not have
    /// saved that outcome, and another replica may have taken over the run since.
    pub(in crate::jobs) fn end_own(
        &mut self,
        schedule: &Schedule,
        start: &Run,
        run: &Run,
        now: Seconds,
    ) {
        let latest_first = self.running.iter().chain(self.history.iter().rev());
        let mut later = latest_first.take_while(|known| !known.is_same_start(start));
        if !later.any(|known| known.id == start.id && known.start.is_some()) {
            return self.end(schedule, run, now);
        }

        // The later start decides how the run ends. Only correct the entry that shows this start as
        // interrupted, so that `find` still returns the later one.
        let entry = self.history.iter_mut().rfind(|it| it.is_same_start(start));
        if let Some(entry) = entry.filter(|_| run.is_same_start(start)) {
            *entry = shortened(run.clone());
        }

        // After a success, nobody has to retry or redo the run. A failure counts only until the later
        // start ends. If that start fails too, an older version takes our entry for its own, and
        // leaves `last` as it is.
        let is_repeating = self.running.as_ref().is_some_and(|it| it.id == run.id);
        if run.outcome == JobOutcome::Succeeded || is_repeating {
            self.set_last(run, false);
        }
    }

    /// Records the outcome of a run, and that a replica with `schedule` has reached the run's due
    /// time.
    pub(in crate::jobs) fn end(&mut self, schedule: &Schedule, run: &Run, now: Seconds) {
        // A failure that is older than the whole history may have been followed by a success.
        let known = self.find(run.id);
        let is_old = run.id.due_time().is_some_and(|due| due < self.started);
        if run.outcome == JobOutcome::Failed && is_old && known.is_none() {
            return;
        }

        // `reached` and `done` may have been set by a clock that was ahead and has since been
        // corrected, so ignore them if they are later than `credible_until`.
        //
        // Another replica's clock may still be ahead, so we normally trust times up to `MAX_SKEW`
        // in the future. For a finished run, we trust only times up to `now`. `job::order` allowed
        // that run to start, so it must already have attributed any later run to a wrong clock.
        // That doesn't apply to a run that is recorded again, because our clock may be behind.
        let credible_until = if run.has_finished() && !known.is_some_and(Run::is_over) {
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
    pub(in crate::jobs) fn record(&mut self, run: &Run) {
        let own_start = self.running.take_if(|running| running.is_same_start(run));
        // If `running` still has this ID, its start time didn't match, so `run` is either a skip or
        // another execution of the same run. Either way, the execution in `running` was
        // interrupted.
        let is_other_start = self.running.as_ref().is_some_and(|own| own.id == run.id);
        if is_other_start {
            self.interrupt();
        }
        self.trigger.take_if(|queued| queued.id == run.id);

        // The entry that ends a run has to be its last one, even if `end_own` has already written it
        // further up.
        let is_known = |known: &Run| known.id == run.id && known.outcome == run.outcome;
        if own_start.is_some() || is_other_start {
            self.history
                .retain(|known| !(is_known(known) && known.start == run.start));
        } else if self.history.iter().any(is_known) {
            return;
        }

        self.add_to_history(run.clone());
        self.set_last(run, own_start.is_some());
    }

    /// Updates `last` and `success` after `run`. `was_running` says that no run has started since.
    fn set_last(&mut self, run: &Run, was_running: bool) {
        let counts = match run.id.due_time() {
            Some(due) if run.outcome == JobOutcome::Failed => !self.has_succeeded(due),
            Some(_) => run.has_finished(),
            None => self.ends_alarm(run),
        };

        // A run that blocked its thread can report its outcome after later runs have finished.
        // Don't let it replace them in `last` or `success`.
        let is_latest = |known: &Option<Run>| {
            was_running
                || known
                    .as_ref()
                    .is_none_or(|known| known.id.time() <= run.id.time())
        };
        if counts && is_latest(&self.last) {
            self.last = Some(run.clone());
        }
        if counts && run.outcome == JobOutcome::Succeeded && is_latest(&self.success) {
            self.success = Some(run.clone());
        }
    }

    /// Returns whether a triggered run makes up for earlier scheduled runs that failed or were
    /// missed. The run must have succeeded.
    ///
    /// Redoing an older due time doesn't make up for a newer one. Due times that were skipped
    /// during a pause are ignored in this comparison.
    pub(super) fn ends_alarm(&self, run: &Run) -> bool {
        let history = self.history.iter();
        let unpaused = history.filter(|run| !run.was_skipped_for(SkipReason::Paused));
        let latest = unpaused
            .filter_map(|run| run.id.due_time())
            .fold(self.started, Seconds::max);

        run.outcome == JobOutcome::Succeeded && run.id.redone().is_none_or(|due| due >= latest)
    }

    /// Moves the run in progress to the history, and marks it as interrupted.
    pub(in crate::jobs) fn interrupt(&mut self) {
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
    pub(super) fn skip_missed(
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

    pub(super) fn add_to_history(&mut self, run: Run) {
        self.added.push(run.clone());
        let mut run = shortened(run);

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
        while self.history.len() > HISTORY {
            // Keep a success for as long as it has to prevent a retry.
            let is_success = |oldest: &Run| oldest.is_success_for(self.started);
            let is_needed =
                self.done < self.started && self.history.first().is_some_and(is_success);
            self.history.remove(usize::from(is_needed));
        }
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

        // `earlier` must be the only entry from `after` to `due`. If its own due time has another one, it skips a
        // retry or a repeat, and is the only record that this run won't start any more.
        let runs = self.history.iter().chain(&self.running);
        let due_times = runs.filter_map(|run| run.id.due_time());
        if due_times.filter(|it| (after..due).contains(it)).count() > 1 {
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

/// Truncates a run's error for the history.
fn shortened(mut run: Run) -> Run {
    if let Some(error) = &mut run.error {
        *error = error.chars().take(HISTORY_ERROR_CHARS).collect();
    }
    run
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
