//! A run of a job as it is saved: in the job's state, and as the outcome of an attempt.
//!
//! `docs/reference/formats.md` has the members.

use serde_json::{Value, json};

use super::record::{number, object, text};

/// The length to which a saved error is truncated.
pub(super) const MAX_ERROR_CHARS: usize = 500;

// The reasons for a skip. Each completes the sentence "The run was skipped, because ..".
// Processes compare `PAUSED` and `NOT_TAKEN` with saved text, so these two never change.
pub(super) const PAUSED: &str = "the job was paused";
pub(super) const NOT_TAKEN: &str = "no replica took the trigger in time";
pub(super) const MISSED: &str =
    "a run took too long, or no replica was up or could reach the store";
pub(super) const LOCK_HELD: &str = "the job's lock was held until it was too late to start";
pub(super) const TOO_LATE: &str = "it was too late to start";
pub(super) const OVERTAKEN: &str = "a later due time has run";
pub(super) const REVOKED: &str = "it was revoked while it ran";
pub(super) const TRIGGER_LOST: &str = "the store has lost the trigger";
pub(super) const BLOCKED: &str = "it has lost its lock, and still blocks its thread";

/// Tells how far a run of a job has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum JobOutcome {
    /// The run was triggered, and hasn't started yet.
    Queued,
    /// The run is in progress.
    Running,
    /// The job's function has returned `Ok`.
    Succeeded,
    /// The job's function has returned an `Err`, has panicked, or has reached `max_hold`.
    Failed,
    /// A crash, a lost lock or a shutdown has stopped the run. It is then repeated or skipped,
    /// which makes a further entry in the history.
    Interrupted,
    /// The run didn't start, or wasn't repeated.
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

    /// Returns the variant's name in lower case, such as `succeeded`.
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunId {
    /// An attempt at a due time, which is in seconds. Attempts count from 1.
    Due { due: u64, attempt: u32 },
    /// The run that an operator has triggered at this time, in milliseconds.
    Trigger { at: u64 },
}

impl RunId {
    /// Returns the due time, or the time of the trigger, in milliseconds.
    pub(super) fn millis(self) -> u64 {
        match self {
            RunId::Due { due, .. } => due.saturating_mul(1_000),
            RunId::Trigger { at } => at,
        }
    }

    pub(super) fn seconds(self) -> u64 {
        self.millis() / 1_000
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
            RunId::Due { due, attempt: 1 } => format!("{job}@{due}"),
            RunId::Due { due, attempt } => format!("{job}@{due}/{attempt}"),
            RunId::Trigger { at } => format!("{job}@{at}"),
        }
    }
}

/// One start of a run, or one skip. Older versions of distlock save no `owner`, `start` or `took`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) id: RunId,
    pub(super) outcome: JobOutcome,
    /// The replica that has started the run. Until a trigger starts, this is its author.
    pub(super) owner: Option<String>,
    /// The token of the outer lock of a run in progress.
    pub(super) token: Option<String>,
    /// When the run started, in milliseconds.
    pub(super) start: Option<u64>,
    /// When a run in progress counts as hanging, in seconds.
    pub(super) overrun: Option<u64>,
    /// When the run ended or was skipped, in seconds.
    pub(super) ended: Option<u64>,
    /// How long the run took, in milliseconds.
    pub(super) took: Option<u64>,
    /// The error of a failed run, or the reason for a skip.
    pub(super) error: Option<String>,
    /// The number of due times that a skip stands for. `id` is the last of them.
    pub(super) count: u64,
    /// Whether a replica has learned of a queued trigger, and waits for the job's lock.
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

    pub(super) fn skipped(id: RunId, reason: &str, now: u64) -> Run {
        Run {
            ended: Some(now),
            error: Some(reason.to_owned()),
            ..Run::new(id, JobOutcome::Skipped)
        }
    }

    /// Returns whether the job's function has come to an end, with or without success.
    pub(super) fn has_finished(&self) -> bool {
        matches!(self.outcome, JobOutcome::Succeeded | JobOutcome::Failed)
    }

    pub(super) fn is_skipped_because(&self, reason: &str) -> bool {
        self.outcome == JobOutcome::Skipped && self.error.as_deref() == Some(reason)
    }

    /// Returns this start of a run with its outcome, and without what only a run in progress has.
    pub(super) fn with_outcome(self, outcome: JobOutcome) -> Run {
        Run {
            owner: self.owner,
            start: self.start,
            ..Run::new(self.id, outcome)
        }
    }

    /// Reads a saved run. An unknown result counts as `Skipped`, so it starts no further attempt.
    pub(super) fn parse(saved: &Value) -> Run {
        let attempt = number(saved, "attempt").and_then(|attempt| attempt.try_into().ok());
        let id = match number(saved, "trigger") {
            Some(at) => RunId::Trigger { at },
            None => RunId::Due {
                due: number(saved, "due").unwrap_or(0),
                attempt: attempt.unwrap_or(1),
            },
        };
        let result = text(saved, "result");
        let outcome = JobOutcome::ALL
            .into_iter()
            .find(|outcome| Some(outcome.as_str()) == result.as_deref());
        Run {
            id,
            outcome: outcome.unwrap_or(JobOutcome::Skipped),
            owner: text(saved, "owner"),
            token: text(saved, "token"),
            start: number(saved, "start"),
            overrun: number(saved, "overrun"),
            ended: number(saved, "ended"),
            took: number(saved, "took"),
            error: text(saved, "error"),
            count: number(saved, "count").unwrap_or(1),
            is_taken: saved.get("taken") == Some(&Value::Bool(true)),
            is_revoked: saved.get("revoked") == Some(&Value::Bool(true)),
        }
    }

    /// Reads the saved outcome of the run `id`. An older version's outcome doesn't name its run.
    pub(super) fn parse_outcome(id: RunId, saved: &Value) -> Run {
        let run = Run::parse(saved);
        let outcome = if run.has_finished() {
            run.outcome
        } else {
            JobOutcome::Skipped
        };
        Run { id, outcome, ..run }
    }

    pub(super) fn to_json(&self) -> Value {
        object(json!({
            "due": self.id.seconds(),
            "attempt": (self.id.attempt() > 1).then_some(self.id.attempt()),
            "trigger": self.id.is_trigger().then_some(self.id.millis()),
            "result": self.outcome.as_str(),
            "owner": self.owner,
            "token": self.token,
            "start": self.start,
            "overrun": self.overrun,
            "ended": self.ended,
            "took": self.took,
            "error": self.error,
            "count": (self.count > 1).then_some(self.count),
            "taken": self.is_taken.then_some(true),
            "revoked": self.is_revoked.then_some(true),
        }))
    }
}
