//! The rules that decide whether a run starts.
//!
//! 1. A run that has ended doesn't start again.
//! 2. A run is skipped if it is too late, if it was revoked and is stale, if the job is paused, or
//!    if a later due time has started (`order`). A pause stops only the repeat of a triggered run,
//!    and only if it came after the trigger.
//! 3. A run lets an unfinished one go first, and after that a queued trigger. So an interrupted run
//!    is repeated, or is skipped by rule 2, before any other one starts.
//!
//! The first start of a due time is too late when the next one has come. A repeat gets more time,
//! because the replicas notice a crash only after the `ttl`.

use std::time::Duration;

use super::run::{
    JobOutcome, LOCK_HELD, OVERTAKEN, PAUSED, REVOKED, Run, RunId, TOO_LATE, TRIGGER_LOST,
};
use super::state::{State, TRIGGER_WINDOW_SECS};
use super::{Job, now, until};
use crate::clock::unix_millis;

/// The time after the next due time in which an interrupted run is still repeated. It is raised to
/// twice the `ttl`, and `start_within` replaces it.
const TAKEOVER_WINDOW: Duration = Duration::from_secs(30 * 60);

/// What the holder of the job's lock does with a run.
pub(super) enum Decision {
    Start,
    /// The run doesn't start, and this is its outcome.
    Ended(Run),
    /// This other run has to end first.
    After(Run),
}

impl Job {
    /// Decides about `run`, and records its start in `state`. The caller holds the job's lock.
    pub(super) fn decide(&self, state: &mut State, run: &Run) -> Decision {
        // The start is recorded already if the reply to an earlier request was lost.
        if state.running.as_ref() == Some(run) {
            return Decision::Start;
        }
        if let Some(outcome) = self.outcome_without_start(state, run.id, TOO_LATE) {
            return Decision::Ended(outcome);
        }
        if let Some(earlier) = state.next_in_line().filter(|next| next.id != run.id) {
            return Decision::After(earlier.clone());
        }
        state.start(&self.schedule, run.clone(), now());
        Decision::Start
    }

    /// Returns the outcome of a run whose wait for the job's lock has ended, unless the run may
    /// still start.
    pub(super) fn skip_without_lock(&self, state: &State, id: RunId) -> Option<Run> {
        self.outcome_without_start(state, id, LOCK_HELD)
    }

    /// Applies the rules 1 and 2. `too_late` is the reason to give if the time is over.
    fn outcome_without_start(&self, state: &State, id: RunId, too_late: &str) -> Option<Run> {
        let known = state.find(id);
        let has_ended = |run: &&Run| run.has_finished() || run.outcome == JobOutcome::Skipped;
        if let Some(outcome) = known.filter(has_ended) {
            return Some(outcome.clone());
        }
        let is_repeat = known.is_some_and(|run| run.start.is_some());
        let pause = state.pause_at(unix_millis());
        let reason = match id {
            _ if known.is_some_and(|run| run.is_revoked && self.stays_revoked(state, run)) => {
                REVOKED
            }
            RunId::Trigger { at } if is_repeat && pause.is_some_and(|pause| pause.since > at) => {
                PAUSED
            }
            RunId::Due { due, .. } if pause.is_some() || state.was_paused_at(due) => PAUSED,
            RunId::Due { due, .. } if state.started > due && self.run_counts(state.started) => {
                OVERTAKEN
            }
            RunId::Trigger { .. } if known.is_none() => TRIGGER_LOST,
            _ if now() >= self.last_start(id, is_repeat) => too_late,
            _ => return None,
        };
        Some(Run::skipped(id, reason, now()))
    }

    /// Returns whether a revocation ends a run for good: it is stale, or the job was paused while
    /// it ran. That pause may be over already.
    fn stays_revoked(&self, state: &State, run: &Run) -> bool {
        self.is_stale(run.id) || state.pause_at(run.start.unwrap_or(0)).is_some()
    }

    /// Returns whether a run was triggered, or a later due time has come.
    pub(super) fn is_stale(&self, id: RunId) -> bool {
        id.is_trigger() || now() >= self.next_due(id.seconds())
    }

    /// Returns the time at which it is too late to start a run.
    fn last_start(&self, id: RunId, is_repeat: bool) -> u64 {
        let RunId::Due { due, .. } = id else {
            return id.seconds() + TRIGGER_WINDOW_SECS;
        };
        let start_within = self.schedule.start_within;
        let limit = start_within.map(|time| due.saturating_add(time.as_secs()));
        let next_due = self.next_due(due);
        if !is_repeat {
            return next_due.min(limit.unwrap_or(u64::MAX));
        }
        let window = TAKEOVER_WINDOW.max(2 * self.ttl);
        limit.unwrap_or(next_due.saturating_add(window.as_secs()))
    }

    /// Returns the time in which a run may still start, if it turns out to be a repeat.
    pub(super) fn time_to_start(&self, id: RunId) -> Duration {
        until(self.last_start(id, true))
    }

    /// Returns when a run that starts now counts as hanging: at the next due time. A triggered run
    /// may start just before that, so it gets a whole period.
    pub(super) fn overrun_time(&self, id: RunId) -> u64 {
        let start = now().max(id.seconds());
        let next = self.next_due(start);
        if id.is_trigger() {
            start.saturating_add(self.next_due(next) - next)
        } else {
            next
        }
    }
}
