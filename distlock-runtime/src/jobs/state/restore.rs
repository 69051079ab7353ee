//! Repairs the state after the store has lost writes. Redis can lose writes when it restarts from a
//! snapshot, or fails over to a lagging replica.
//!
//! An outdated state may show a run as in progress even though it finished long ago, which would
//! cause that run to be repeated after later ones. To prevent this, every write increments
//! `writes`, and each of the job's replicas remembers the last state that it saw. The replica can
//! therefore detect the loss and write back what it knows. An [inferred](super::infer) run doesn't
//! increment `writes`, so in that case the replica checks whether the run itself is missing.

use super::{HISTORY, State};
use crate::jobs::run::Run;

/// The reason why a replica wrote its copy of the state back to the store.
#[derive(Clone, Copy)]
pub(in crate::jobs) enum Repair {
    LostWrites,
    /// The job was removed while this replica was still scheduling it.
    Removal,
}

impl State {
    /// Restores anything that is missing from this state but present in `known`, the last state
    /// that the replica saw.
    pub(super) fn repair(&mut self, known: &State) -> Option<Repair> {
        // We may have read a run's outcome before its replica updated the state, because the
        // outcome is saved first. If the state still shows that run as in progress, record the
        // outcome instead of assuming that a write was lost.
        let is_running = |run: &&Run| self.running.as_ref().is_some_and(|own| own.id == run.id);
        if let Some(run) = known.inferred_run().filter(is_running) {
            self.record(run);
            self.done = self.done.max(known.done);
        }

        let lacks_inferred_run = known.inferred_run().is_some_and(|run| !self.is_past(run));
        if !self.is_older_than(known) && !lacks_inferred_run {
            return None;
        }

        let is_removal = self.is_removed() && self.writes > known.writes;
        self.restore(known);
        if !is_removal {
            return Some(Repair::LostWrites);
        }

        // Clear `deployed` so that `is_forgotten` stays true. The job is then removed again when
        // the last replica stops scheduling it.
        self.deployed.clear();
        Some(Repair::Removal)
    }

    /// Returns whether this state is missing writes that `known` includes.
    fn is_older_than(&self, known: &State) -> bool {
        // Compare `started` too, because older versions of distlock don't increment `writes`.
        known.is_job()
            && (!self.is_job() || (self.writes, self.started) < (known.writes, known.started))
    }

    /// Restores the lost writes from `later`, preserving what other processes wrote after the loss.
    fn restore(&mut self, later: &State) {
        let stored = std::mem::replace(self, later.clone());
        self.inferred = 0;

        let is_open = |run: &Run| !later.is_past(run) && !stored.is_past(run);
        let mut running = stored.running.iter().chain(&later.running);
        let running = running.find(|run| is_open(run)).cloned();
        let is_queued =
            |run: &Run| is_open(run) && running.as_ref().is_none_or(|it| it.id != run.id);
        self.trigger = stored.trigger.clone().filter(is_queued);
        self.running = running;

        let known_until = later.history.iter().filter_map(|run| run.ended).max();
        for run in stored.history.iter().filter(|run| run.ended > known_until) {
            self.record(run);
        }
        // These runs were already reported by the replicas that recorded them.
        self.added.clear();

        // Keep the pause that changed last. On a tie, prefer the pause with an end time, because
        // older versions resume a job without updating `changed`.
        let pauses = stored.pause.into_iter().chain(self.pause.take());
        self.pause = pauses.max_by_key(|pause| (pause.changed, pause.until.is_some()));

        for (schedule, since) in stored.schedules {
            self.schedules.entry(schedule).or_insert(since);
        }

        self.reached = self.reached.max(stored.reached);
        self.started = self.started.max(stored.started);
        self.done = self.done.max(stored.done);
        self.writes = self.writes.max(stored.writes);
    }

    /// Returns whether, according to this state, `run` has ended or a run with a later due time has
    /// started.
    fn is_past(&self, run: &Run) -> bool {
        let known = self.find(run.id);
        let is_overtaken = if let Some(due) = run.id.due_time() {
            due < self.started
        } else {
            // A triggered run may be so old that it has left the history.
            let oldest = self.history.iter().find_map(|run| run.ended);
            let is_older = oldest.is_some_and(|end| run.id.time().seconds() <= end);
            known.is_none() && self.history.len() >= HISTORY && is_older
        };

        is_overtaken || known.is_some_and(Run::is_over)
    }
}
