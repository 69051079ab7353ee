//! Infers the state from the outcome of another replica's run.
//!
//! A replica needs the state to update its gauges and to restore lost writes. Including its
//! history, the state is ten times as large as an outcome, and every replica would have to read it
//! after every run. However, an ordinary success changes the state in a predictable way, so a
//! replica can apply that change to its own copy instead.
//!
//! An inferred state is never used to start a run. That decision always reads from the store.

use super::{HISTORY, State};
use crate::jobs::Schedule;
use crate::jobs::run::{JobOutcome, Run, RunId};
use crate::jobs::time::Millis;

impl State {
    /// Returns whether a successful outcome of the run `id` would be enough to infer the job's next
    /// state. This requires that no other change to the state is expected.
    pub(in crate::jobs) fn may_infer(&self, schedule: &Schedule, id: RunId, now: Millis) -> bool {
        let RunId::Due { due, attempt: 1 } = id else {
            return false;
        };

        let is_next = schedule.next(self.done) == Some(due) && self.reached <= due;
        let is_ordinary = self.running.as_ref().is_none_or(|run| run.id == id)
            && self.trigger.is_none()
            && self.pause_at(now).is_none()
            && self.schedules.len() == 1;

        // Read the real state occasionally, to pick up changes that outcomes don't show, such as a
        // new deployment.
        is_next && is_ordinary && self.inferred < HISTORY
    }

    /// Returns the state after another replica's `run`, or `None` if the state has to be read.
    pub(super) fn after_success(
        &self,
        schedule: &Schedule,
        run: &Run,
        now: Millis,
    ) -> Option<State> {
        // The oldest versions of distlock record runs differently, so their changes can't be
        // inferred. Their outcomes have no `start`.
        let is_success = run.outcome == JobOutcome::Succeeded && run.start.is_some();
        if !is_success || !self.may_infer(schedule, run.id, now) {
            return None;
        }

        let mut state = self.clone();
        state.started = run.id.due_time()?;
        state.end(schedule, run, now.seconds());
        state.added.clear();
        state.inferred += 1;
        Some(state)
    }

    /// Returns the last inferred run, or `None` if this state wasn't inferred.
    pub(super) fn inferred_run(&self) -> Option<&Run> {
        if self.inferred == 0 {
            return None;
        }
        self.history.last()
    }
}
