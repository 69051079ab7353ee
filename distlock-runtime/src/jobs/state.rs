//! The state of a job, and the rules by which it changes. This module reads no clock and sends no
//! request. Times are seconds since 1970, unless they are said to be milliseconds.
//!
//! # Invariants
//!
//! - Only the holder of the job's lock sets `running`. If the next holder finds it still set, that
//!   run has an outcome that isn't recorded yet, or it was interrupted.
//! - A run leaves `running` and `trigger` only for the history.
//! - Recording an outcome twice changes nothing, so any replica may do it.

mod format;
mod stored;
mod schedules;

use std::collections::BTreeMap;

pub(super) use self::stored::{LISTED, StateRecord, era};
use super::Schedule;
use super::run::{JobOutcome, MISSED, NOT_TAKEN, PAUSED, Run, RunId};
use super::schedule::MAX_SKEW;

/// The number of runs in the history.
const HISTORY: usize = 20;

/// The length to which the history truncates an error. `last` has more of it.
const HISTORY_ERROR_CHARS: usize = 160;

/// The cap on the number of missed due times that one entry counts.
const MAX_MISSED: usize = 10_000;

/// How long a trigger waits for a replica while no run is in progress. It is the margin for the
/// clock of its author, who withdraws the trigger much earlier.
const TRIGGER_PATIENCE_SECS: u64 = 60;

/// The time after a trigger in which its run may start, or be repeated.
pub(super) const TRIGGER_WINDOW_SECS: u64 = 3_600;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    /// The schedule of the replica that has last started or run the job. Empty if there is no job.
    pub(super) schedule: String,
    /// All active schedules, each with the time after which its due times count.
    schedules: BTreeMap<String, u64>,
    /// The [`era`] in which a replica has last registered.
    era: u64,
    /// The last due time that has started or was skipped.
    reached: u64,
    /// The last due time that has started.
    pub(super) started: u64,
    /// The last due time that gets no further attempt.
    done: u64,
    /// The run that has started, and whose outcome isn't recorded.
    pub(super) running: Option<Run>,
    /// The triggered run that hasn't started.
    pub(super) trigger: Option<Run>,
    /// The latest pause, which may be over.
    pub(super) pause: Option<Pause>,
    /// The last run that has finished, and the last one that has succeeded.
    pub(super) last: Option<Run>,
    pub(super) success: Option<Run>,
    /// The last runs and skips, the oldest first.
    pub(super) history: Vec<Run>,
    /// The entries that the current change has added to the history. They aren't saved.
    added: Vec<Run>,
}

/// A pause of a job. Its times are milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pause {
    pub(super) owner: String,
    pub(super) since: u64,
    /// `None` until somebody resumes the job.
    pub(super) until: Option<u64>,
}

impl State {
    /// Returns whether a replica has ever registered the job.
    pub(super) fn is_job(&self) -> bool {
        !self.schedule.is_empty()
    }

    /// Returns the run that has to end before any other one starts.
    pub(super) fn next_in_line(&self) -> Option<&Run> {
        self.running.as_ref().or(self.trigger.as_ref())
    }

    /// Returns the latest state of the run `id`.
    pub(super) fn find(&self, id: RunId) -> Option<&Run> {
        let open = self.running.iter().chain(&self.trigger);
        open.chain(self.history.iter().rev())
            .find(|run| run.id == id)
    }

    /// Returns the pause that is in force at `now`, which is in milliseconds.
    pub(super) fn pause_at(&self, now: u64) -> Option<&Pause> {
        self.pause
            .as_ref()
            .filter(|pause| pause.until.is_none_or(|until| now < until))
    }

    /// Returns whether a due time has fallen into the latest pause.
    pub(super) fn was_paused_at(&self, due: u64) -> bool {
        let due = due.saturating_mul(1_000);
        self.pause_at(due).is_some_and(|pause| pause.since <= due)
    }

    /// Returns the time after which due times are expected to run: the start of the schedule, or
    /// the end of the latest pause.
    pub(super) fn active_since(&self) -> u64 {
        let since = self.schedules.get(&self.schedule).copied().unwrap_or(0);
        let resumed = self.pause.as_ref().and_then(|pause| pause.until);
        since.max(resumed.unwrap_or(0) / 1_000)
    }

    /// Returns whether two due times have passed that no replica has reached.
    pub(super) fn is_unattended(&self, schedule: &Schedule, now: u64) -> bool {
        let mut due_times = schedule.after(self.reached.max(self.active_since()));
        due_times.nth(1).is_some_and(|due| due <= now)
    }

    /// Begins a pause, or replaces the end of the current one. Times are milliseconds.
    pub(super) fn begin_pause(&mut self, owner: &str, now: u64, until: Option<u64>) {
        // No replica may have come to the due times of an earlier pause yet. They stay paused.
        let has_unreached = |pause: &&Pause| {
            let schedule = Schedule::parse(&self.schedule);
            let first =
                schedule.and_then(|known| known.next(self.reached.max(pause.since / 1_000)));
            first.is_some_and(|due| self.was_paused_at(due))
        };
        let earlier = self
            .pause_at(now)
            .or(self.pause.as_ref().filter(has_unreached));
        self.pause = Some(Pause {
            owner: owner.to_owned(),
            since: earlier.map_or(now, |pause| pause.since),
            until,
        });
    }

    /// Queues a run that is triggered at `at`, in milliseconds, unless one is queued already.
    pub(super) fn add_trigger(&mut self, owner: &str, at: u64) -> RunId {
        // The reply to an earlier request for this trigger may have been lost.
        if let Some(known) = self.find(RunId::Trigger { at }) {
            return known.id;
        }
        let queued = self.trigger.get_or_insert_with(|| Run {
            owner: Some(owner.to_owned()),
            ..Run::new(RunId::Trigger { at }, JobOutcome::Queued)
        });
        queued.id
    }

    /// Skips the queued trigger if it has waited too long: for a replica, or for another run.
    pub(super) fn expire_trigger(&mut self, now: u64) {
        let Some(Run { id, is_taken, .. }) = self.trigger else {
            return;
        };
        let free_since = if is_taken || self.running.is_some() {
            now
        } else {
            self.history.last().and_then(|run| run.ended).unwrap_or(0)
        };
        let patience = free_since
            .max(id.seconds())
            .saturating_add(TRIGGER_PATIENCE_SECS);
        if now > patience.min(id.seconds() + TRIGGER_WINDOW_SECS) {
            self.withdraw_trigger(id, now);
        }
    }

    /// Skips the trigger `id`, unless it has started.
    pub(super) fn withdraw_trigger(&mut self, id: RunId, now: u64) {
        if self.trigger.take_if(|trigger| trigger.id == id).is_some() {
            self.add_to_history(Run::skipped(id, NOT_TAKEN, now));
        }
    }

    /// Records that `run` starts. The caller holds the job's lock.
    pub(super) fn start(&mut self, schedule: &Schedule, run: Run, now: u64) {
        debug_assert!(
            self.next_in_line().is_none_or(|next| next.id == run.id),
            "no run starts before the one that is next in line"
        );
        self.interrupt();
        self.trigger.take_if(|trigger| trigger.id == run.id);
        if let RunId::Due { due, .. } = run.id {
            self.reach(schedule, due, now, now);
            self.started = due;
        }
        self.running = Some(run);
    }

    /// Records the outcome of a run, and that `schedule` has come to its due time.
    pub(super) fn end(&mut self, schedule: &Schedule, run: &Run, now: u64) {
        let RunId::Due { due, attempt } = run.id else {
            return self.end_run(run);
        };
        // A later time may come from a clock that has since been corrected. If this run has
        // started, the module `order` has found that a time in the future doesn't count.
        let horizon = if run.has_finished() {
            now
        } else {
            now + MAX_SKEW.as_secs()
        };
        // With one schedule, the history has each due time up to `reached`, if only as a missed
        // one.
        let is_reported =
            attempt == 1 && self.schedules.len() == 1 && (due..=horizon).contains(&self.reached);
        let is_running = self.running.as_ref().is_some_and(|own| own.id == run.id);
        self.reach(schedule, due, now, horizon);
        if run.outcome != JobOutcome::Failed || attempt >= schedule.attempts {
            advance(&mut self.done, due, horizon);
        }
        if is_running || run.has_finished() || !is_reported {
            self.end_run(run);
        }
    }

    /// Moves a run to the history, with its outcome.
    pub(super) fn end_run(&mut self, run: &Run) {
        let own_start = self
            .running
            .take_if(|running| running.id == run.id && running.start == run.start);
        // Otherwise the outcome is a skip, or comes from another start of the same run.
        if self.running.as_ref().is_some_and(|own| own.id == run.id) {
            self.interrupt();
        }
        self.trigger.take_if(|queued| queued.id == run.id);
        let is_known = |known: &Run| known.id == run.id && known.outcome == run.outcome;
        if self.history.iter().any(is_known) {
            return;
        }
        self.add_to_history(run.clone());
        // The outcome of a blocked run may come after those of later runs.
        let is_latest = |known: &Option<Run>| {
            own_start.is_some()
                || known
                    .as_ref()
                    .is_none_or(|known| known.id.millis() <= run.id.millis())
        };
        if run.has_finished() && is_latest(&self.last) {
            self.last = Some(run.clone());
        }
        if run.outcome == JobOutcome::Succeeded && is_latest(&self.success) {
            self.success = Some(run.clone());
        }
    }

    /// Moves the run in progress to the history, as an interrupted one.
    pub(super) fn interrupt(&mut self) {
        if let Some(run) = self.running.take() {
            self.add_to_history(run.with_outcome(JobOutcome::Interrupted));
        }
    }

    /// Records that a replica has come to `due`, and that none has come to the due times since
    /// `reached`.
    fn reach(&mut self, schedule: &Schedule, due: u64, now: u64, horizon: u64) {
        // A schedule that is new to the state has missed nothing.
        let from = self
            .schedules
            .get(&schedule.to_string())
            .map_or(due, |since| self.reached.max(*since));
        let missed: Vec<_> = schedule
            .after(from)
            .take_while(|missed| *missed < due)
            .take(MAX_MISSED)
            .map(|due| {
                (
                    due,
                    if self.was_paused_at(due) {
                        PAUSED
                    } else {
                        MISSED
                    },
                )
            })
            .collect();
        for alike in missed.chunk_by(|one, next| one.1 == next.1) {
            if let Some(&(due, reason)) = alike.last() {
                self.add_to_history(Run {
                    count: alike.len() as u64,
                    ..Run::skipped(RunId::Due { due, attempt: 1 }, reason, now)
                });
            }
        }
        self.retire_schedules(schedule, due, now);
        advance(&mut self.reached, due, horizon);
    }

    fn add_to_history(&mut self, mut run: Run) {
        self.added.push(run.clone());
        run.error = run
            .error
            .map(|error| error.chars().take(HISTORY_ERROR_CHARS).collect());
        // Skips for the same reason share an entry. Otherwise a pause would empty the history.
        let is_plain_skip = |run: &Run| run.outcome == JobOutcome::Skipped && !run.id.is_trigger();
        let earlier = self.history.pop_if(|earlier| {
            is_plain_skip(earlier) && is_plain_skip(&run) && earlier.error == run.error
        });
        run.count = run
            .count
            .saturating_add(earlier.map_or(0, |earlier| earlier.count));
        self.history.push(run);
        self.history
            .drain(..self.history.len().saturating_sub(HISTORY));
    }
}

/// Sets `time` to `due`, unless it is later than that and not beyond `horizon`.
fn advance(time: &mut u64, due: u64, horizon: u64) {
    if *time < due || *time > horizon {
        *time = due;
    }
}
