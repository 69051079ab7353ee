//! The rules that decide whether a run starts. The caller passes in the wall-clock time as `now`,
//! so that every rule in a decision sees the same time.
//!
//! 1. A run that has ended doesn't start again.
//! 2. A run is skipped in any of these cases:
//!    - The run is scheduled, and another attempt or a redo has succeeded for its due time.
//!    - It is too late to start the run.
//!    - An operator revoked the run's lock, and `stays_revoked` rules out a repeat.
//!    - A run for a later due time has started (see `job::order`).
//!    - The job is paused. Triggered runs still start during a pause, but an interrupted one isn't
//!      repeated if the pause began after the trigger.
//! 3. An unfinished run takes priority. An interrupted run is therefore repeated, or skipped under
//!    rule 2, before any other run starts.
//! 4. If a scheduled run and a triggered run are both waiting, the earlier one goes first, so that
//!    triggers can't starve the schedule.
//!
//! Once the next due time arrives, it is too late to start a scheduled run for the first time. A
//! repeat is given longer, because the other replicas don't notice a crash until the `ttl` has
//! passed.
//!
//! If the job's lock is busy, a run waits in the lock's queue like any other call, so a steady
//! stream of readers can't starve it. If the store is emptied, the job waits for its next due time.

use std::time::Duration;

use super::job::Job;
use super::run::{JobOutcome, Run, RunId, SkipReason};
use super::state::{State, TRIGGER_WINDOW};
use super::time::{Millis, Seconds};

/// How long after the next due time an interrupted run can still be repeated. The window is
/// extended to at least twice the `ttl`. It doesn't apply to a job that sets `start_within`.
const TAKEOVER_WINDOW: Duration = Duration::from_mins(30);

/// What the holder of the job's lock does with a run.
pub(super) enum Decision {
    Start,
    /// The run doesn't start, and this is its outcome.
    Ended(Run),
    /// The given run has to finish first.
    After(Run),
}

/// Whether a run is starting for the first time or being repeated.
#[derive(Clone, Copy)]
pub(super) enum StartKind {
    First,
    /// The run has started before, and was interrupted.
    Repeat,
}

impl Job {
    /// Decides whether `run` starts, and records the start or the skip in `state`. The caller holds
    /// the job's lock.
    pub(super) fn decide(&self, state: &mut State, run: &Run, now: Millis) -> Decision {
        // An earlier request may have recorded the start even though its reply was lost.
        if state.running.as_ref() == Some(run) {
            return Decision::Start;
        }

        if let Some(outcome) = self.end_without_start(state, run.id, SkipReason::TooLate, now) {
            return Decision::Ended(outcome);
        }
        if let Some(earlier) = self.run_before(state, run.id, now) {
            return Decision::After(earlier);
        }

        state.start(&self.schedule, run.clone(), now.seconds());
        state.function = Some(self.function.clone());
        Decision::Start
    }

    /// Like [`outcome_without_start`](Self::outcome_without_start), but also records the outcome.
    ///
    /// A skip has to be recorded in the write that decides it. By the time of a later write, another
    /// replica might have started the run.
    pub(super) fn end_without_start(
        &self,
        state: &mut State,
        id: RunId,
        too_late: SkipReason,
        now: Millis,
    ) -> Option<Run> {
        let outcome = self.outcome_without_start(state, id, too_late, now)?;
        state.end(&self.schedule, &outcome, now.seconds());
        Some(outcome)
    }

    /// Returns the outcome of a run that has already ended or has to be skipped (rules 1 and 2).
    /// `too_late` is the reason to report if the deadline for starting has passed.
    fn outcome_without_start(
        &self,
        state: &State,
        id: RunId,
        too_late: SkipReason,
        now: Millis,
    ) -> Option<Run> {
        let known = state.find(id);
        if let Some(outcome) = known.filter(|run| run.is_over()) {
            return Some(outcome.clone());
        }

        let reason = self.skip_reason(state, id, known, too_late, now)?;
        Some(Run::skipped(id, reason, now.seconds()))
    }

    /// Returns the first reason to skip the run `id`, if there is one (rule 2). `known` is the
    /// state's record of that run.
    fn skip_reason(
        &self,
        state: &State,
        id: RunId,
        known: Option<&Run>,
        too_late: SkipReason,
        now: Millis,
    ) -> Option<SkipReason> {
        let is_repeat = known.is_some_and(|run| run.start.is_some());
        let kind = if is_repeat {
            StartKind::Repeat
        } else {
            StartKind::First
        };
        let pause = state.pause_at(now);
        let is_too_late = now.seconds() >= self.last_start(id, kind);

        if id.due_time().is_some_and(|due| state.has_succeeded(due)) {
            return Some(SkipReason::Succeeded);
        }
        if known.is_some_and(|run| self.stays_revoked(state, run, id, now)) {
            return Some(SkipReason::Revoked);
        }

        match id {
            RunId::Trigger { .. } => {
                // A trigger is saved in the state before any replica sees it, so if it is missing
                // now, the store must have lost it.
                if known.is_none() {
                    return Some(SkipReason::TriggerLost);
                }

                // Operators are allowed to trigger a paused job, so a pause prevents an interrupted
                // run from being repeated only if the pause began after the trigger.
                if is_repeat && pause.is_some_and(|pause| pause.since > id.time()) {
                    return Some(SkipReason::Paused);
                }
            }
            RunId::Due { due, .. } => {
                // A job never catches up on a due time that fell within a pause.
                if state.was_paused_at(due) {
                    return Some(SkipReason::Paused);
                }

                // Also skip a run that was due before the current pause began. If the run has
                // missed its deadline anyway, don't report the pause as the reason.
                if pause.is_some() && !is_too_late {
                    return Some(SkipReason::Paused);
                }

                // Runs must start in the order of their due times.
                if state.started > due && self.run_counts(state.started, now) {
                    return Some(SkipReason::Overtaken);
                }
            }
        }

        is_too_late.then_some(too_late)
    }

    /// Returns whether an operator has revoked `run` and it must not be repeated. `run` is the
    /// state's record of `id`.
    fn stays_revoked(&self, state: &State, run: &Run, id: RunId, now: Millis) -> bool {
        // Check whether the job has been paused since the run started, even if the pause is over.
        let was_paused = state.pause_at(run.start.unwrap_or_default()).is_some();
        run.is_revoked && (was_paused || self.is_stale(id, now.seconds()))
    }

    /// Returns the unfinished or earlier run that has to go before `id`, if any (rules 3 and 4).
    fn run_before(&self, state: &State, id: RunId, now: Millis) -> Option<Run> {
        if let Some(running) = &state.running {
            return (running.id != id).then(|| running.clone());
        }

        if !id.is_trigger() {
            let trigger = state.trigger.as_ref();
            return trigger.filter(|run| run.id.time() <= id.time()).cloned();
        }

        // Cap the trigger's time at `now`. The sender's clock may be ahead, and a scheduled run
        // must not start before it is due.
        let due = state.unreached_due_time(&self.schedule, id.time().min(now).seconds())?;
        let earlier = RunId::Due { due, attempt: 1 };
        let may_start = self.outcome_without_start(state, earlier, SkipReason::TooLate, now);
        (may_start.is_none() && earlier.time() < id.time())
            .then(|| Run::new(earlier, JobOutcome::Queued))
    }

    /// Returns whether a run is stale, meaning that the next due time has arrived. A triggered run
    /// is always stale.
    pub(super) fn is_stale(&self, id: RunId, now: Seconds) -> bool {
        id.due_time().is_none_or(|due| now >= self.next_due(due))
    }

    /// Returns the time at which it is too late to start a run.
    pub(super) fn last_start(&self, id: RunId, kind: StartKind) -> Seconds {
        let Some(due) = id.due_time() else {
            return id.time().seconds() + TRIGGER_WINDOW;
        };

        let limit = self.schedule.start_within.map(|time| due + time);
        let next_due = self.next_due(due);
        match kind {
            StartKind::First => next_due.min(limit.unwrap_or(Seconds::NEVER)),
            StartKind::Repeat => limit.unwrap_or(next_due + TAKEOVER_WINDOW.max(2 * self.ttl)),
        }
    }

    /// Returns when a run is considered to be hanging, which is one period after `start`. For a run
    /// that starts on time, this is the next due time.
    pub(super) fn overrun_time(&self, id: RunId, start: Seconds) -> Seconds {
        let start = start.max(id.time().seconds());
        let due = id.due_time().unwrap_or_else(|| self.next_due(start));
        start + self.next_due(due).since(due)
    }
}
