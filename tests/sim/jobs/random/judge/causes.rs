//! Finds the excuse for a run that is late, skipped or repeated.
//!
//! An excuse needs an event that has affected the run's process or its job at the right time. A
//! delay is excused only for as long as such events leave no replica a chance to start the run.

use std::time::Duration;

use super::{Judge, Run, RunId};
use crate::JobOutcome::Skipped;
use crate::sim::age;
use crate::sim::jobs::SECOND;
use crate::sim::jobs::random::manual::Excuse;
use crate::sim::jobs::random::scenario::{Settings, TTL};
use crate::sim::jobs::random::timeline::{Kind, Span, overlap};

/// How long a replica may need to get back to its job after a fault. A lease has to expire, and the
/// replica has to notice that the store is back.
pub(super) const RECOVERY: Duration = Duration::from_secs(75);

/// How late a run may start without an excuse. A standby polls the lock, and so does the listener
/// for triggers.
const PROMPT: Duration = Duration::from_secs(5);

/// The time in which a run could have started.
pub(super) struct Wait {
    pub(super) id: RunId,
    pub(super) span: Span,
}

impl Judge {
    /// Returns how long it may take to write to the store if there is no fault.
    pub(super) fn write_time(&self) -> Duration {
        if self.is_lossy { TTL } else { 2 * SECOND }
    }

    /// Returns whether `wait` is short enough to need no excuse.
    pub(super) fn is_prompt(&self, wait: &Wait) -> bool {
        let limit = if self.is_lossy { RECOVERY } else { PROMPT };
        wait.span.end().saturating_sub(*wait.span.start()) <= limit
    }

    /// Returns whether a replica had enough undisturbed time to start the run.
    pub(super) fn had_chance(&self, wait: &Wait) -> bool {
        let runs: Vec<_> = self.runs.iter().map(Run::span).collect();
        let obeys_pause = !wait.id.is_triggered;
        self.timeline.longest_chance(&wait.span, &runs, obeys_pause) > RECOVERY
    }

    /// Returns what has kept a run from starting. It must have happened after `since`.
    pub(super) fn cause_of_wait(&self, wait: &Wait, since: Duration) -> Option<Excuse> {
        if self.had_chance(wait) {
            return None;
        }

        let span = since.saturating_sub(SECOND)..=*wait.span.end();
        let mut others = self.runs.iter().filter(|run| run.id != wait.id);
        if others.any(|run| overlap(&run.span(), &span)) {
            return Some(Excuse::RunInProgress);
        }
        if !wait.id.is_triggered && self.timeline.has(Kind::Pause, &span) {
            return Some(Excuse::Paused);
        }
        self.disturbance(&span)
    }

    /// Returns what has kept the job's replicas from working normally during `span`.
    pub(super) fn disturbance(&self, span: &Span) -> Option<Excuse> {
        let begin = *span.start();
        let recent = begin.saturating_sub(RECOVERY)..=*span.end();
        let has_replica = self.timeline.settings_during(begin..=begin).count() > 0;

        let causes = [
            (Kind::Fault, &recent, Excuse::Down),
            (Kind::Shutdown, &recent, Excuse::Down),
            (Kind::Revocation, &recent, Excuse::Revoked),
            (Kind::Removal, span, Excuse::Removed),
            (Kind::Stop, span, Excuse::Removed),
        ];
        let mut causes = causes.into_iter();
        match causes.find(|(kind, span, _)| self.timeline.has(*kind, span)) {
            Some((.., excuse)) => Some(excuse),
            None => (!has_replica).then_some(Excuse::Down),
        }
    }

    /// Returns why `run` has left no outcome.
    pub(super) fn cause_of_interruption(&self, run: &Run) -> Option<Excuse> {
        // The run's locks are acquired before its function starts, and released after it has ended.
        let locked = run.start.saturating_sub(TTL)..=*run.span().end() + self.write_time();
        let touched = |kind, span: &Span| self.timeline.touched(kind, run.process.name, span);

        if run.was_told_to_stop {
            return Some(Excuse::ToldToStop);
        }
        if run.is_ok == Some(false) && touched(Kind::Shutdown, &run.span()) {
            return Some(Excuse::FailedInShutdown);
        }

        // On a lossy network, a shutdown may end before its last request has arrived.
        let is_cut_off = touched(Kind::Fault, &locked)
            || touched(Kind::Deadline, &locked)
            || self.is_lossy && touched(Kind::Shutdown, &locked);
        match (is_cut_off, run.is_ok) {
            (true, Some(_)) => Some(Excuse::Unsaved),
            (true, None) => Some(Excuse::Interrupted),
            (false, _) => touched(Kind::Revocation, &locked).then_some(Excuse::Revoked),
        }
    }

    /// Returns the settings that apply to `due` up to `until`, or the reason why there are none.
    pub(super) fn settings_for(&self, due: Duration, until: Duration) -> Result<Settings, Excuse> {
        // The replicas' clocks drift by a fraction of a second.
        let span = due.saturating_sub(SECOND)..=until.max(due);
        if self.timeline.has(Kind::Removal, &span) {
            return Err(Excuse::Removed);
        }

        let mut all = self.timeline.settings_during(span.clone());
        let settings = all.next().ok_or(Excuse::Down)?;

        // A schedule takes effect once a replica has managed to register it.
        let schedule = settings.schedule().to_string();
        let mut shown = self
            .schedules
            .iter()
            .filter(|(time, _)| overlap(time, &span));
        let is_stable = all.all(|other| other == settings) && shown.all(|it| it.1 == schedule);
        if is_stable && settings.is_due(due) {
            Ok(settings)
        } else {
            Err(Excuse::ScheduleChanged)
        }
    }

    /// Returns the time in which the scheduled run `id` has been ready, and allowed to start.
    pub(super) fn wait_of(&self, id: RunId) -> Result<(Wait, Settings), Excuse> {
        if let Some(excuse) = self.cause_of_disagreement(id) {
            return Err(excuse);
        }

        let interrupted = self.last_start_of(id);
        let mut replicas = self.timeline.settings_during(id.due..=age());
        let oldest = replicas.next().ok_or(Excuse::Down)?;
        let until = age().min(oldest.deadline(id.due, interrupted.is_some()));
        let settings = self.settings_for(id.due, until)?;

        let ready = match (interrupted, self.last_start_of(id.previous())) {
            (Some(run), _) => *run.span().end(),
            (None, Some(failed)) => *failed.span().end() + settings.delay_after(failed.id.attempt),
            (None, None) => id.due,
        };
        let span = ready..=until;
        Ok((Wait { id, span }, settings))
    }

    /// Returns why some replicas may consider a due time settled although it needs the retry `id`.
    ///
    /// That happens if an earlier attempt has two outcomes because the first one wasn't saved, and
    /// one of them is a success or a skip.
    fn cause_of_disagreement(&self, id: RunId) -> Option<Excuse> {
        let is_settled = |run: &&Run| {
            let mut skips = self.entries.iter().filter(|it| it.outcome == Skipped);
            run.is_ok == Some(true) || skips.any(|skip| RunId::of(skip) == run.id)
        };

        let earlier = self.scheduled();
        let earlier = earlier.filter(|run| run.id.due == id.due && run.id.attempt < id.attempt);
        let mut settled = earlier.filter(is_settled);
        settled.find_map(|run| self.cause_of_interruption(run))
    }

    pub(super) fn last_start_of(&self, id: RunId) -> Option<&Run> {
        self.runs.iter().rfind(|run| run.id == id)
    }

    /// Returns the time by which the job has moved on from `time`, because a later due time has
    /// started.
    pub(super) fn overtaken(&self, time: Duration) -> Duration {
        let later = self.scheduled().find(|run| run.id.due > time);
        later.map_or_else(age, |run| run.start)
    }
}
