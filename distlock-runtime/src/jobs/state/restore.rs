//! Repairs the state after the store has lost writes, as Redis does when it restarts from a
//! snapshot, or fails over to a replica that lags.
//!
//! Such a state may show a run as in progress that has ended long ago. It would be repeated after
//! later runs. But a replica still has the last state that it has seen, and each write counts up
//! `writes`. So it notices the loss, and writes back what it knows.

use super::State;
use crate::jobs::run::Run;

impl State {
    /// Returns whether this state lacks writes that `known` has.
    pub(super) fn is_older_than(&self, known: &State) -> bool {
        // Older versions of distlock leave `writes` as it is.
        known.is_job()
            && (!self.is_job() || (self.writes, self.started) < (known.writes, known.started))
    }

    /// Adds what `later` has, and keeps what others have written since the loss.
    pub(super) fn restore(&mut self, later: &State) {
        let stored = std::mem::replace(self, later.clone());
        // A run that `later` has in progress may have ended unseen, so only the store's count.
        let is_open = |run: &Run| {
            let is_overtaken = run.id.due_time().is_some_and(|due| due < later.started);
            !is_overtaken && !later.find(run.id).is_some_and(Run::is_over)
        };
        self.running = stored.running.filter(is_open);
        self.trigger = stored.trigger.filter(is_open);
        let known_until = later.history.iter().filter_map(|run| run.ended).max();
        for run in stored.history.iter().filter(|run| run.ended > known_until) {
            self.record(run);
        }
        // Those who have written these runs have reported them.
        self.added.clear();
        // Of two copies of one pause, the one with an end has been resumed.
        let pauses = stored.pause.into_iter().chain(self.pause.take());
        self.pause = pauses.max_by_key(|pause| (pause.since, pause.until.is_some()));
        for (schedule, since) in stored.schedules {
            self.schedules.entry(schedule).or_insert(since);
        }
        self.reached = self.reached.max(stored.reached);
        self.started = self.started.max(stored.started);
        self.done = self.done.max(stored.done);
        self.writes = self.writes.max(stored.writes);
    }
}
