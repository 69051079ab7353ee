//! A job's state, and the rules for changing it. This module never reads the clock or sends a
//! request.

mod runs;
mod format;
mod stored;
mod schedules;
mod restore;
mod infer;
mod health;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub use self::health::JobProblem;
pub(super) use self::health::Wait;
pub(super) use self::restore::Repair;
pub(super) use self::stored::{StateRecord, era};
use super::Schedule;
use super::run::{JobOutcome, Run, RunId, SkipReason};
use super::time::{Millis, Seconds};

/// The number of runs in the history.
const HISTORY: usize = 20;

/// How long a trigger stays queued while the job is idle and no replica picks it up. The replicas'
/// poll interval is added to this limit.
///
/// The sender normally withdraws the trigger much sooner. The limit is generous because the
/// trigger's timestamp comes from the sender's clock, which may be wrong.
const TRIGGER_PATIENCE: Duration = Duration::from_secs(60);

/// How long after a trigger its run may still start or be repeated.
pub(super) const TRIGGER_WINDOW: Duration = Duration::from_secs(3_600);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct State {
    /// The schedule of the replica that most recently registered or ran the job. Empty if there is
    /// no job.
    pub(super) schedule: String,
    /// All active schedules, each with the time at which it took effect.
    schedules: BTreeMap<String, Seconds>,
    /// The schedule of the replica that registered most recently. Removing the job clears this
    /// field until a replica registers the job again. Older versions don't write it.
    deployed: String,
    /// The name of the job's function on the replica that most recently registered or started a
    /// run. Older versions leave this field unchanged.
    pub(super) function: Option<String>,
    /// The `start_within` of `schedule`.
    pub(super) start_within: Option<Duration>,
    /// How often the most recently registered replica polls for triggers, or `None` if it doesn't
    /// poll.
    pub(super) trigger_poll: Option<Duration>,
    /// How many times the state has been written. Replicas use this to detect lost writes.
    writes: u64,
    /// The [`era`] of the most recent registration.
    era: u64,
    /// The last due time whose run started or was skipped.
    reached: Seconds,
    /// The last due time whose run started.
    pub(super) started: Seconds,
    /// The last due time that won't be attempted again.
    done: Seconds,
    /// The run that has started, and whose outcome isn't recorded.
    pub(super) running: Option<Run>,
    /// The triggered run that hasn't started.
    pub(super) trigger: Option<Run>,
    /// The latest pause, which may be over.
    pub(super) pause: Option<Pause>,
    /// The last finished run and the last successful run. A triggered run is stored here only if it
    /// [makes up for any failed or missed runs](State::ends_alarm).
    pub(super) last: Option<Run>,
    pub(super) success: Option<Run>,
    /// The most recent runs and skips, oldest first.
    pub(super) history: Vec<Run>,
    /// The entries that the current change has added to the history. They aren't saved.
    added: Vec<Run>,
    /// How many runs this replica has [applied to its cached state](State::after_success) without
    /// reading the state from the store. This field isn't saved.
    inferred: usize,
    /// JSON fields that a newer version wrote and this version doesn't recognize.
    unknown: serde_json::Map<String, serde_json::Value>,
}

/// A pause of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pause {
    pub(super) owner: String,
    pub(super) since: Millis,
    /// When the pause ends, or `None` if it lasts until the job is resumed.
    pub(super) until: Option<Millis>,
    /// When an operator last set `until`.
    changed: Millis,
}

impl State {
    /// Returns whether the job is registered. This is `false` for a job that has been removed.
    pub(super) fn is_job(&self) -> bool {
        !self.schedule.is_empty()
    }

    /// Returns the unfinished run, or else the queued trigger.
    pub(super) fn next_in_line(&self) -> Option<&Run> {
        self.running.as_ref().or(self.trigger.as_ref())
    }

    /// Returns the latest state of the run `id`.
    pub(super) fn find(&self, id: RunId) -> Option<&Run> {
        let open = self.running.iter().chain(&self.trigger);
        open.chain(self.history.iter().rev())
            .find(|run| run.id == id)
    }

    /// Returns whether any attempt or redo has succeeded for `due`.
    pub(super) fn has_succeeded(&self, due: Seconds) -> bool {
        let is_success = |run: &Run| run.is_success_for(due);
        self.history.iter().any(is_success) || self.success.as_ref().is_some_and(is_success)
    }

    /// Returns the pause that is in force at `now`.
    pub(super) fn pause_at(&self, now: Millis) -> Option<&Pause> {
        self.pause
            .as_ref()
            .filter(|pause| pause.until.is_none_or(|until| now < until))
    }

    /// Returns whether a due time falls within the latest pause.
    pub(super) fn was_paused_at(&self, due: Seconds) -> bool {
        let due = due.millis();
        self.pause_at(due).is_some_and(|pause| pause.since <= due)
    }

    /// Begins a pause, or replaces the end of the current one.
    pub(super) fn begin_pause(&mut self, owner: &str, now: Millis, until: Option<Millis>) {
        // The last due time may have fallen within an earlier pause. If no replica has recorded the
        // skip yet, keep the earlier pause's start time so that the run is still skipped.
        let schedule = Schedule::parse(&self.schedule);
        let unreached = schedule.and_then(|it| self.unreached_due_time(&it, now.seconds()));
        let earlier = if unreached.is_some_and(|due| self.was_paused_at(due)) {
            self.pause.as_ref()
        } else {
            self.pause_at(now)
        };

        self.pause = Some(Pause {
            owner: owner.to_owned(),
            since: earlier.map_or(now, |pause| pause.since),
            until,
            changed: now,
        });
    }

    /// Ends the pause that is in force. Returns whether there was one.
    pub(super) fn end_pause(&mut self, now: Millis) -> bool {
        let was_paused = self.pause_at(now).is_some();
        if was_paused && let Some(pause) = &mut self.pause {
            (pause.until, pause.changed) = (Some(now), now);
        }
        was_paused
    }

    /// Applies the changes that are caused by the passage of time. Every reader calls this before
    /// it uses the state.
    pub(super) fn apply_time(&mut self, now: Seconds) {
        self.expire_trigger(now);

        // A resume takes effect immediately, even if the operator's clock is ahead of ours.
        if let Some(pause) = &mut self.pause
            && pause
                .until
                .is_some_and(|until| until <= pause.changed && until.seconds() > now)
        {
            pause.until = Some(now.millis());
        }
    }

    /// Queues the triggered run `id`, unless a run is already queued. Returns the queued run.
    pub(super) fn add_trigger(&mut self, owner: &Arc<str>, id: RunId) -> Run {
        // An earlier request may have added this trigger even though its reply was lost.
        if let Some(known) = self.find(id) {
            return known.clone();
        }

        let queued = self.trigger.get_or_insert_with(|| Run {
            owner: Some(owner.clone()),
            ..Run::new(id, JobOutcome::Queued)
        });
        queued.clone()
    }

    /// Skips the queued trigger if it has waited too long, either for a replica to pick it up or
    /// for another run to finish.
    fn expire_trigger(&mut self, now: Seconds) {
        let Some(Run { id, is_taken, .. }) = self.trigger else {
            return;
        };

        let free_since = if is_taken || self.running.is_some() {
            Some(now)
        } else {
            self.history.last().and_then(|run| run.ended)
        };

        let asked = id.time().seconds();
        let patience = TRIGGER_PATIENCE.saturating_add(self.trigger_poll.unwrap_or_default());
        let patience = free_since.unwrap_or_default().max(asked) + patience;
        if now > patience.min(asked + TRIGGER_WINDOW) {
            self.withdraw_trigger(id, SkipReason::NotTaken, now);
        }
    }

    /// Skips the trigger `id` for `reason`, unless it has started.
    pub(super) fn withdraw_trigger(&mut self, id: RunId, reason: SkipReason, now: Seconds) {
        if self.trigger.take_if(|trigger| trigger.id == id).is_some() {
            self.add_to_history(Run::skipped(id, reason, now));
        }
    }
}
