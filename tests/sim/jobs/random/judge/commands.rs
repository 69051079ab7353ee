//! Records the pauses that are certainly in force, and checks that each trigger leads to a run.

use std::time::Duration;

use super::causes::Wait;
use super::{Judge, RunId};
use crate::JobOutcome::{Failed, Skipped, Succeeded};
use crate::LockError;
use crate::sim::age;
use crate::sim::jobs::SECOND;
use crate::sim::jobs::random::manual::{Excuse, Promise};
use crate::sim::jobs::random::timeline::{Kind, Span};

#[derive(Default)]
pub(in crate::sim::jobs::random) struct Commands {
    /// The times at which the job was paused, whatever the order in which commands took effect.
    pauses: Vec<Span>,
    /// The number of commands to pause or resume that have begun, and that have ended.
    changes_begun: usize,
    changes_ended: usize,
    /// The time of each attempt to trigger the job, with the due time that it has asked for.
    triggers: Vec<(Duration, Duration)>,
    accepted: Vec<Trigger>,
}

/// A command to pause or resume the job that is in progress.
pub(in crate::sim::jobs::random) struct PauseChange {
    /// The number of the command, unless another one was in progress when it began.
    number: Option<usize>,
}

/// A trigger whose command has succeeded.
struct Trigger {
    id: RunId,
    asked: Duration,
    accepted: Duration,
}

impl Commands {
    pub(in crate::sim::jobs::random) fn begin_pause_change(&mut self) -> PauseChange {
        if let Some(pause) = self.pauses.last_mut() {
            *pause = *pause.start()..=age().min(*pause.end());
        }

        let is_alone = self.changes_begun == self.changes_ended;
        self.changes_begun += 1;
        PauseChange {
            number: is_alone.then_some(self.changes_begun),
        }
    }

    /// Ends a command. If it has paused the job, `until` is the earliest end of that pause.
    pub(in crate::sim::jobs::random) fn end_pause_change(
        &mut self,
        change: &PauseChange,
        until: Option<Duration>,
    ) {
        self.changes_ended += 1;
        if let Some(until) = until.filter(|_| change.number == Some(self.changes_begun)) {
            self.pauses.push(age()..=until);
        }
    }

    /// Returns the start of the pause that was in force at `time` on every replica's clock.
    pub(super) fn paused_since(&self, time: Duration) -> Option<Duration> {
        let covers = |it: &&Span| *it.start() + SECOND < time && time + SECOND < *it.end();
        self.pauses.iter().find(covers).map(|pause| *pause.start())
    }

    pub(in crate::sim::jobs::random) fn begin_trigger(&mut self, due: Duration) {
        self.triggers.push((age(), due));
    }

    pub(super) fn count_triggers(&self, due: Duration) -> usize {
        self.triggers.iter().filter(|it| it.1 == due).count()
    }

    /// Returns when a triggered run for `due` was first requested.
    pub(super) fn first_trigger(&self, due: Duration) -> Option<Duration> {
        self.triggers.iter().find(|it| it.1 == due).map(|it| it.0)
    }
}

impl Judge {
    /// Checks the answer to a trigger that was sent at `asked`. It contains the run's due time.
    pub(in crate::sim::jobs::random) fn triggered(
        &mut self,
        asked: Duration,
        answer: &Result<Duration, LockError>,
    ) {
        self.note(format_args!("the trigger returns {answer:?}"));
        let span = asked..=age();
        let removal = self.timeline.has(Kind::Removal, &span);
        let removal = removal.then_some(Excuse::Removed);

        let cause = match answer {
            Ok(due) => {
                let (id, accepted) = (RunId::triggered(*due), age());
                return self.commands.accepted.push(Trigger {
                    id,
                    asked,
                    accepted,
                });
            }
            // The first error comes with a skip, which has its own check. The others reject a second
            // queued run, and a time at which the job wasn't due.
            Err(
                LockError::NoReplica { .. }
                | LockError::Busy { .. }
                | LockError::InvalidOption { .. },
            ) => return,
            Err(LockError::Store { .. })
                if self.is_lossy || self.timeline.touched_all(Kind::Fault, &span) =>
            {
                Some(Excuse::TriggerNotTaken)
            }
            Err(_) => removal,
        };
        self.require(cause, Promise::TriggerRuns, "the trigger has failed");
    }

    /// Checks that each accepted trigger has started in time, and has ended.
    pub(super) fn check_triggers(&mut self) {
        for trigger in std::mem::take(&mut self.commands.accepted) {
            self.check_trigger(&trigger);
        }
    }

    fn check_trigger(&mut self, trigger: &Trigger) {
        let Trigger { id, asked, .. } = *trigger;
        let entries = self.entries.iter().filter(|it| RunId::of(it) == id);
        let outcomes: Vec<_> = entries.map(|it| it.outcome).collect();

        // The cause of a skip has been checked already.
        if outcomes.contains(&Skipped) {
            return;
        }

        let mut runs = self.runs.iter();
        let run = runs.find(|run| run.id == id && run.start >= asked);
        let has_ended = outcomes.contains(&Succeeded) || outcomes.contains(&Failed);
        let Some(start) = run.filter(|_| has_ended).map(|run| run.start) else {
            let pending = asked..=self.overtaken(trigger.accepted);
            let cause = self.timeline.has(Kind::Removal, &pending);
            let how = format!("the trigger at {asked:?} has no end");
            return self.require(cause.then_some(Excuse::Removed), Promise::TriggerRuns, &how);
        };

        let span = trigger.accepted..=start;
        let wait = Wait { id, span };
        if !self.is_prompt(&wait) {
            // An earlier redo of the same due time has the same ID, but is another run.
            let mut earlier = self.runs.iter().filter(|run| run.start < asked);
            let follows_redo = earlier.any(|run| run.id == id && run.span().contains(&asked));
            let follows_redo = follows_redo && !self.had_chance(&wait);

            let cause = self.cause_of_wait(&wait, asked);
            let cause = cause.or(follows_redo.then_some(Excuse::RunInProgress));
            let how = format!("the trigger at {asked:?} has started late");
            self.require(cause, Promise::TriggerRuns, &how);
        }
    }
}
