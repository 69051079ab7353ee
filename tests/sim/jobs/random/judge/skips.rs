//! Checks that each skip in the job's history has a cause, and that its reason names that cause.

use std::time::Duration;

use super::{Judge, RunId};
use crate::JobRunStatus;
use crate::sim::age;
use crate::sim::jobs::SECOND;
use crate::sim::jobs::random::manual::{Excuse, Promise};
use crate::sim::jobs::random::scenario::TTL;
use crate::sim::jobs::random::timeline::Kind;

/// The reason that the history gives for a skip.
#[derive(Clone, Copy, PartialEq)]
enum Reason {
    Paused,
    Revoked,
    Succeeded,
    /// The time in which the run could start has passed.
    TooLate,
    Other,
}

impl Judge {
    /// Checks a skip that is new in the history.
    pub(super) fn check_skip(&mut self, entry: &JobRunStatus) {
        let (id, reason) = (RunId::of(entry), Reason::of(entry));
        if id.is_triggered {
            let cause = self.cause_of_skipped_trigger(id, reason);
            return self.require(cause, Promise::TriggerRuns, "the skip has no cause");
        }

        if let Some(run) = self.last_start_of(id) {
            let cause = self.cause_of_interruption(run);
            self.require(cause, Promise::StatusIsTrue, "the skipped run has ended");
        }

        for id in self.earlier_skips(entry).into_iter().chain([id]) {
            let cause = self.cause_of_skip(id, reason);
            let how = format!("the skip of {:?} has no cause", id.due);
            self.require(cause, self.promise_to_start(id), &how);
        }
    }

    /// Returns the new skips that share `entry` with its own. The entry doesn't say which times
    /// those are, so they are only known while the job has had just one period.
    fn earlier_skips(&self, entry: &JobRunStatus) -> Vec<RunId> {
        let mut all = self.timeline.settings_during(Duration::ZERO..=age());
        let period = all.next().unwrap().period;
        if all.any(|it| it.period != period) {
            return Vec::new();
        }

        let (last, count) = (RunId::of(entry), u32::try_from(entry.count).unwrap());
        let earlier = (1..count).map(|number| RunId {
            due: last.due.saturating_sub(period * number),
            attempt: 1,
            ..last
        });
        let is_known = |id: RunId| self.entries.iter().any(|known| RunId::of(known) == id);
        earlier
            .filter(|id| !is_known(*id) && self.last_start_of(*id).is_none())
            .collect()
    }

    fn cause_of_skip(&self, id: RunId, reason: Reason) -> Option<Excuse> {
        match reason {
            Reason::Paused | Reason::Revoked => self.command_since(id.due, reason),
            Reason::Succeeded => self.cause_of_needless_run(id),
            Reason::TooLate | Reason::Other => self.cause_of_missed_run(id, reason),
        }
    }

    /// Returns why a due time that has succeeded still had a run to skip.
    fn cause_of_needless_run(&self, id: RunId) -> Option<Excuse> {
        let runs = || self.runs.iter().filter(|run| run.id.due == id.due);
        let successes = || runs().filter(|run| run.is_ok == Some(true));
        if successes().any(|run| run.id.is_triggered) {
            return Some(Excuse::Redone);
        }

        // Two replicas have finished the same attempt, and only one of them has succeeded.
        let interruption = runs().find_map(|run| self.cause_of_interruption(run));
        successes().next().and(interruption)
    }

    fn cause_of_missed_run(&self, id: RunId, reason: Reason) -> Option<Excuse> {
        let (wait, settings) = match self.wait_of(id) {
            Ok(found) => found,
            Err(excuse) => return Some(excuse),
        };

        // Only a later deployment with more attempts can miss this one.
        if id.attempt > settings.attempts {
            return self.settings_for(id.due, age()).err();
        }

        let deadline = settings.deadline(id.due, self.last_start_of(id).is_some());
        if reason == Reason::TooLate && age() + SECOND < deadline {
            return None;
        }
        self.cause_of_wait(&wait, id.due)
    }

    fn cause_of_skipped_trigger(&self, id: RunId, reason: Reason) -> Option<Excuse> {
        let asked = self.commands.first_trigger(id.due)?;
        match reason {
            Reason::Paused | Reason::Revoked => self.command_since(asked, reason),
            Reason::Succeeded => None,
            Reason::TooLate | Reason::Other => {
                let lost_packets = self.is_lossy.then_some(Excuse::TriggerNotTaken);
                let removal = self
                    .has_discarded_run(asked)
                    .then_some(Excuse::DiscardedRun);
                let cause = self.disturbance(&(asked..=age()));
                cause.or(lost_packets).or(removal)
            }
        }
    }

    /// Returns whether a run was in progress at `time`, and the job has been removed since it began.
    fn has_discarded_run(&self, time: Duration) -> bool {
        let mut running = self.runs.iter().filter(|run| run.span().contains(&time));
        running.any(|run| self.timeline.has(Kind::Removal, &(run.start..=age())))
    }

    /// Returns the excuse for the command that `reason` names, if it has applied since `time`.
    fn command_since(&self, time: Duration, reason: Reason) -> Option<Excuse> {
        // A holder notices a revocation only at its next renewal.
        let (kind, lead, excuse) = match reason {
            Reason::Paused => (Kind::Pause, SECOND, Excuse::Paused),
            _ => (Kind::Revocation, TTL, Excuse::Revoked),
        };
        let span = time.saturating_sub(lead)..=age();
        self.timeline.has(kind, &span).then_some(excuse)
    }
}

impl Reason {
    fn of(entry: &JobRunStatus) -> Reason {
        let reasons = [
            ("paused", Reason::Paused),
            ("revoked", Reason::Revoked),
            ("already succeeded", Reason::Succeeded),
            ("too late", Reason::TooLate),
            ("took too long", Reason::TooLate),
        ];
        let text = entry.reason.as_deref().unwrap_or_default();
        let found = reasons.into_iter().find(|(words, _)| text.contains(words));
        found.map_or(Reason::Other, |(_, reason)| reason)
    }
}
