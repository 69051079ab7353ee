//! The saved form of a run, which is used both in the job's state and as the outcome of an attempt.
//!
//! The JSON fields are described in `FORMATS.md`.

use std::sync::Arc;
use std::time::Duration;

use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::Value;

use super::time::{Millis, Seconds, saturating_millis};
use super::value::{number, text};
use crate::base::redact::redact_urls;

/// The length to which a saved error is truncated.
pub(super) const MAX_ERROR_CHARS: usize = 500;

/// The reason why a run was skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SkipReason {
    Paused,
    NotTaken,
    Missed,
    NotAnnounced,
    LockHeld,
    TooLate,
    Overtaken,
    Revoked,
    TriggerLost,
    Blocked,
    NotSaved,
    Succeeded,
}

impl SkipReason {
    /// Returns the saved form, which completes the sentence "The run was skipped, because ..". The
    /// texts of `Paused`, `NotTaken` and `TooLate` are read back, and are part of the storage format.
    fn text(self) -> &'static str {
        match self {
            SkipReason::Paused => "the job was paused",
            SkipReason::NotTaken => "no replica took the trigger in time",
            SkipReason::Missed => {
                "a run took too long, or no replica was up, could reach the store or had time for it"
            }
            SkipReason::NotAnnounced => "the trigger's author couldn't tell the replicas",
            SkipReason::LockHeld => "the job's lock was held until it was too late to start",
            SkipReason::TooLate => "it was too late to start",
            SkipReason::Overtaken => "a later due time has run",
            SkipReason::Revoked => "it was revoked while it ran",
            SkipReason::TriggerLost => "the store has lost the trigger",
            SkipReason::Blocked => "it has lost its lock, and still blocks its thread",
            SkipReason::NotSaved => "the store has refused to save its outcome",
            SkipReason::Succeeded => "its due time has already succeeded",
        }
    }
}

/// The progress or outcome of a job's run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum JobOutcome {
    /// The run has been triggered but hasn't started yet.
    Queued,
    /// The run is in progress.
    Running,
    /// The job's function returned `Ok`.
    Succeeded,
    /// The job's function returned an `Err`, panicked or reached `max_hold`.
    Failed,
    /// The run was stopped by a crash, a lost lock or a shutdown.
    ///
    /// The run is later repeated or skipped, which adds another entry to the history.
    Interrupted,
    /// The run never started, or was interrupted and not repeated.
    Skipped,
}

impl JobOutcome {
    const ALL: [JobOutcome; 6] = [
        JobOutcome::Queued,
        JobOutcome::Running,
        JobOutcome::Succeeded,
        JobOutcome::Failed,
        JobOutcome::Interrupted,
        JobOutcome::Skipped,
    ];

    /// Returns the name of the variant in lowercase, such as `succeeded`.
    pub fn as_str(self) -> &'static str {
        match self {
            JobOutcome::Queued => "queued",
            JobOutcome::Running => "running",
            JobOutcome::Succeeded => "succeeded",
            JobOutcome::Failed => "failed",
            JobOutcome::Interrupted => "interrupted",
            JobOutcome::Skipped => "skipped",
        }
    }
}

/// Identifies a run on all replicas. A run that is repeated after an interruption keeps its id.
#[derive(Clone, Copy, Debug, Eq)]
pub(super) enum RunId {
    /// An attempt at a due time. Attempts count from 1.
    Due { due: Seconds, attempt: u32 },
    /// The run that an operator has triggered.
    ///
    /// `at` is normally the time of the trigger. If the run redoes a past due time, `at` is that
    /// due time plus a random fraction of a second, and `asked` is the time of the trigger. Older
    /// versions of distlock ignore `asked`, so the due time has to be in `at` for them to process
    /// the right period.
    Trigger { at: Millis, asked: Option<Millis> },
}

/// Ignores `asked`, because older versions drop it when they write the state.
impl PartialEq for RunId {
    fn eq(&self, other: &RunId) -> bool {
        match (*self, *other) {
            (RunId::Trigger { at, .. }, RunId::Trigger { at: other, .. }) => at == other,
            _ => (self.due_time(), self.attempt()) == (other.due_time(), other.attempt()),
        }
    }
}

impl RunId {
    /// Returns the time from which the run may start: its due time, or the time of its trigger.
    pub(super) fn time(self) -> Millis {
        match self {
            RunId::Due { due, .. } => due.millis(),
            RunId::Trigger { at, asked } => asked.unwrap_or(at),
        }
    }

    /// Returns the `due` that is passed to the job's function.
    pub(super) fn due(self) -> Millis {
        self.redone().map_or(self.time(), Seconds::millis)
    }

    /// Returns the due time of a run that wasn't triggered.
    pub(super) fn due_time(self) -> Option<Seconds> {
        match self {
            RunId::Due { due, .. } => Some(due),
            RunId::Trigger { .. } => None,
        }
    }

    /// Returns the due time that a triggered run redoes.
    pub(super) fn redone(self) -> Option<Seconds> {
        match self {
            RunId::Trigger { at, asked: Some(_) } => Some(at.seconds()),
            _ => None,
        }
    }

    pub(super) fn attempt(self) -> u32 {
        match self {
            RunId::Due { attempt, .. } => attempt,
            RunId::Trigger { .. } => 1,
        }
    }

    pub(super) fn is_trigger(self) -> bool {
        matches!(self, RunId::Trigger { .. })
    }

    /// Returns the key of the idempotent call that saves this run's outcome.
    pub(super) fn key(self, job: &str) -> String {
        match self {
            RunId::Due { due, attempt: 1 } => format!("{job}@{}", due.0),
            RunId::Due { due, attempt } => format!("{job}@{}/{attempt}", due.0),
            RunId::Trigger { at, .. } => format!("{job}@{}", at.0),
        }
    }
}

/// The record of one start or skip of a run. Older versions of distlock don't save `owner`, `start`
/// or `took`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) id: RunId,
    pub(super) outcome: JobOutcome,
    /// The replica that started the run. For a queued run, this is the process that triggered it.
    pub(super) owner: Option<Arc<str>>,
    /// While the run is in progress, the lock token for its outer lock (`<job>@<due>`).
    pub(super) token: Option<String>,
    pub(super) start: Option<Millis>,
    /// The time after which the run is considered to be hanging, if it is still in progress.
    pub(super) overrun: Option<Seconds>,
    /// When the run ended or was skipped.
    pub(super) ended: Option<Seconds>,
    pub(super) took: Option<Duration>,
    /// The error of a failed run, or the reason for a skip.
    pub(super) error: Option<String>,
    /// The number of due times that a skip covers. `id` identifies the last of them.
    pub(super) count: u64,
    /// Whether a replica has seen this queued trigger and is waiting for the job's lock.
    pub(super) is_taken: bool,
    /// Whether an operator has revoked a lock of the run in progress.
    pub(super) is_revoked: bool,
}

impl Run {
    pub(super) fn new(id: RunId, outcome: JobOutcome) -> Run {
        Run {
            id,
            outcome,
            owner: None,
            token: None,
            start: None,
            overrun: None,
            ended: None,
            took: None,
            error: None,
            count: 1,
            is_taken: false,
            is_revoked: false,
        }
    }

    pub(super) fn skipped(id: RunId, reason: SkipReason, now: Seconds) -> Run {
        Run {
            ended: Some(now),
            error: Some(reason.text().to_owned()),
            ..Run::new(id, JobOutcome::Skipped)
        }
    }

    /// Returns whether the job's function has finished, successfully or not.
    pub(super) fn has_finished(&self) -> bool {
        matches!(self.outcome, JobOutcome::Succeeded | JobOutcome::Failed)
    }

    /// Returns whether the run has finished or been skipped, which means that it won't start again.
    pub(super) fn is_over(&self) -> bool {
        self.has_finished() || self.outcome == JobOutcome::Skipped
    }

    /// Returns whether this is a successful run for `due`, either scheduled or redone.
    pub(super) fn is_success_for(&self, due: Seconds) -> bool {
        self.outcome == JobOutcome::Succeeded
            && self.id.due_time().or(self.id.redone()) == Some(due)
    }

    /// Returns whether both describe the same call of the job's function. A run that is repeated
    /// keeps its ID, but has a new start time.
    pub(super) fn is_same_start(&self, other: &Run) -> bool {
        self.id == other.id && self.start == other.start
    }

    /// Returns when the job's function finished, according to its replica's clock.
    pub(super) fn end(&self) -> Option<Millis> {
        // `start` is from before the start was recorded, which can take long during an outage.
        Some((self.start? + self.took?).max(self.ended.unwrap_or_default().millis()))
    }

    pub(super) fn was_skipped_for(&self, reason: SkipReason) -> bool {
        self.outcome == JobOutcome::Skipped && self.error.as_deref() == Some(reason.text())
    }

    /// Returns a copy of this run with the given outcome, keeping only its ID, owner and start
    /// time.
    pub(super) fn with_outcome(&self, outcome: JobOutcome) -> Run {
        Run {
            owner: self.owner.clone(),
            start: self.start,
            ..Run::new(self.id, outcome)
        }
    }

    /// Parses a saved run. An unknown result is treated as `Skipped`, so that it doesn't cause a
    /// retry.
    pub(super) fn parse(saved: &Value) -> Run {
        let attempt = number(saved, "attempt").and_then(|attempt| attempt.try_into().ok());
        let id = match number(saved, "trigger") {
            Some(at) => RunId::Trigger {
                at: Millis(at),
                asked: number(saved, "asked").map(Millis),
            },
            None => RunId::Due {
                due: Seconds(number(saved, "due").unwrap_or(0)),
                attempt: attempt.unwrap_or(1).max(1),
            },
        };

        let result = saved.get("result").and_then(Value::as_str);
        let outcome = JobOutcome::ALL
            .into_iter()
            .find(|outcome| Some(outcome.as_str()) == result);

        Run {
            id,
            outcome: outcome.unwrap_or(JobOutcome::Skipped),
            owner: saved.get("owner").and_then(Value::as_str).map(Arc::from),
            token: text(saved, "token"),
            start: number(saved, "start").map(Millis),
            overrun: number(saved, "overrun").map(Seconds),
            ended: number(saved, "ended").map(Seconds),
            took: number(saved, "took").map(Duration::from_millis),
            // Earlier releases stored whole URLs.
            error: text(saved, "error").as_deref().map(redact_urls),
            count: number(saved, "count").unwrap_or(1),
            is_taken: saved.get("taken") == Some(&Value::Bool(true)),
            is_revoked: saved.get("revoked") == Some(&Value::Bool(true)),
        }
    }

    /// Parses the saved outcome of the run `id`. The ID is passed in because older versions don't
    /// save it with the outcome.
    pub(super) fn parse_outcome(id: RunId, saved: &Value) -> Run {
        let run = Run::parse(saved);
        let outcome = if run.has_finished() {
            run.outcome
        } else {
            JobOutcome::Skipped
        };
        Run { id, outcome, ..run }
    }

    /// Returns a serializable form of the run. A triggered run has no scheduled due time, so the
    /// `due` argument is saved in its place.
    pub(super) fn with_due_if_triggered(&self, due: Seconds) -> impl Serialize {
        Saved(self, self.id.due_time().unwrap_or(due))
    }
}

/// A run to serialize, and the value to write in its `due` field.
struct Saved<'a>(&'a Run, Seconds);

impl Serialize for Run {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Saved(self, self.id.due().seconds()).serialize(serializer)
    }
}

impl Serialize for Saved<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Saved(run, due) = *self;
        let (trigger, asked) = match run.id {
            RunId::Trigger { at, asked } => (Some(at), asked),
            RunId::Due { .. } => (None, None),
        };

        let mut object = serializer.serialize_map(None)?;
        object.serialize_entry("due", &due.0)?;
        object.serialize_entry("result", run.outcome.as_str())?;

        for (name, text) in [
            ("owner", run.owner.as_deref()),
            ("token", run.token.as_deref()),
            ("error", run.error.as_deref()),
        ] {
            text.map_or(Ok(()), |text| object.serialize_entry(name, text))?;
        }

        for (name, number) in [
            (
                "attempt",
                Some(run.id.attempt().into()).filter(|it| *it > 1),
            ),
            ("trigger", trigger.map(|time| time.0)),
            ("asked", asked.map(|time| time.0)),
            ("start", run.start.map(|time| time.0)),
            ("overrun", run.overrun.map(|time| time.0)),
            ("ended", run.ended.map(|time| time.0)),
            ("took", run.took.map(saturating_millis)),
            ("count", Some(run.count).filter(|it| *it > 1)),
        ] {
            number.map_or(Ok(()), |number| object.serialize_entry(name, &number))?;
        }

        for (name, is_set) in [("taken", run.is_taken), ("revoked", run.is_revoked)] {
            if is_set {
                object.serialize_entry(name, &true)?;
            }
        }

        object.end()
    }
}
