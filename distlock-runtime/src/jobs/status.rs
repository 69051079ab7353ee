//! The status of a job: how far its runs have come, and which schedules it has.
//!
//! A job has several schedules during a deployment, or beside a canary. The status keeps each with
//! the time `since` when it counts, until one of its due times has passed without a run while
//! another schedule went on. A replica that starts makes up for its latest due time only if that is
//! a missed due time of one of these schedules. So a new schedule starts nothing early, and a new
//! spelling misses nothing.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::records::{STATUS, era, number, text};
use super::schedule::MAX_SKEW;
use super::{Job, Schedule, now};
use crate::LockError;
use crate::events::Outcome;

/// The rest of an error is only logged.
const MAX_ERROR_CHARS: usize = 500;

/// More skipped runs than this aren't counted at once.
const MAX_SKIPPED: usize = 10_000;

/// The status keeps no more schedules beside that of its writer.
const MAX_SCHEDULES: usize = 15;

impl Job {
    /// Adds this replica's schedule to the status. Returns the time after which its due times run.
    pub(super) async fn register(&self) -> Result<u64, LockError> {
        let start = now();
        let mut has_failed = false;
        let status = loop {
            match self.register_once(start).await {
                Ok(status) => break status,
                Err(error) => {
                    if !has_failed && !matches!(error, LockError::ShuttingDown) {
                        self.log.status_not_saved(&error);
                    }
                    has_failed = true;
                    self.back_off(error).await?;
                }
            }
        };
        let since = number(&status, "/since").unwrap_or(start).min(start);
        let success = number(&status, "/success/due")
            .unwrap_or(0)
            .max(since)
            .min(start);
        self.report_success(success, number(&status, "/success/ended"));
        self.track_run(number(&status, "/last/due").unwrap_or(0));
        Ok(self
            .missed_due_time(&status, start)
            .map_or(start, |missed| missed - 1))
    }

    async fn register_once(&self, start: u64) -> Result<Value, LockError> {
        let status = self.records.read(STATUS).await?.unwrap_or_default();
        if text(&status, "/schedule") == Some(self.schedule.to_string())
            && number(&status, "/era") == Some(era())
        {
            return Ok(status);
        }
        self.records
            .change_status(|old| self.with_own_schedule(schedules(&old), old, start))
            .await
    }

    /// Returns the latest due time up to `start`, if it is still to be run. For example, a replica
    /// with `@hourly` starts at 8:03, and the status has `every 3600s` since yesterday and is done
    /// until 7:00. Then 8:00 was due under a known schedule, and is returned.
    fn missed_due_time(&self, status: &Value, start: u64) -> Option<u64> {
        let schedules = schedules(status);
        let settled = number(status, "/done")
            .unwrap_or(0)
            .max(*schedules.values().min()?);
        let first = self
            .schedule
            .next(settled.min(start))
            .filter(|first| *first <= start)?;
        let latest = self.schedule.latest(first, start);
        let was_due = |(schedule, since): (&String, &u64)| {
            next_due(schedule, (latest - 1).max(*since)) == Some(latest)
        };
        schedules.iter().any(was_due).then_some(latest)
    }

    /// Makes this replica's schedule the current one of a status. Unless it is among `schedules`,
    /// it counts from `start`.
    fn with_own_schedule(
        &self,
        mut schedules: BTreeMap<String, u64>,
        status: Value,
        start: u64,
    ) -> Value {
        let own = self.schedule.to_string();
        let since = schedules.remove(&own).unwrap_or(start).min(start);
        let schedules = schedules
            .into_iter()
            .take(MAX_SCHEDULES)
            .chain([(own.clone(), since)])
            .collect::<Value>();
        merged(
            status,
            json!({ "schedule": own, "since": since, "schedules": schedules, "era": era() }),
        )
    }

    /// Notes an outcome that this replica has decided, and reports the due times before it that
    /// nobody has reached.
    pub(super) async fn record_outcome(&self, due: u64, attempt: u32, outcome: &Outcome) {
        let mut reached = due;
        let change = |old: Value| {
            let mut schedules = schedules(&old);
            let reached_by_any = number(&old, "/reached").unwrap_or(0);
            let own = self.schedule.to_string();
            if let Some(since) = schedules.get(&own) {
                reached = reached_by_any.max(*since);
            }
            // Another schedule is dropped if it had a due time since the last outcome, and nobody
            // came to it.
            schedules.retain(|schedule, since| {
                *schedule == own
                    || next_due(schedule, reached_by_any.max(*since))
                        .is_some_and(|next| next >= due)
            });
            let changes = self.changed_fields(&old, due, attempt, outcome);
            merged(self.with_own_schedule(schedules, old, due - 1), changes)
        };
        match self.records.change_status(change).await {
            Ok(_) => self.log.missed(
                due,
                &self.schedule.date(due),
                self.skipped_between(reached, due).await,
            ),
            Err(error) => self.log.status_not_saved(&error),
        }
    }

    /// Returns the members of the status that an outcome changes.
    fn changed_fields(&self, old: &Value, due: u64, attempt: u32, outcome: &Outcome) -> Value {
        let run = merged(encode(outcome), json!({ "due": due }));
        let has_run = !matches!(outcome, Outcome::Skipped);
        let has_failed = matches!(outcome, Outcome::Failed { .. });

        // A late outcome must not replace that of a later due time. But a due time in the future
        // may come from a clock that has since been corrected. If this one has run, `start_run` has
        // decided so. If it was skipped, only a time beyond the allowed skew is replaced.
        let horizon = if has_run {
            now()
        } else {
            now() + MAX_SKEW.as_secs()
        };
        let mut fields = Vec::new();
        let mut set = |name, due_path, value| {
            if !number(old, due_path).is_some_and(|later| later > due && later <= horizon) {
                fields.push((name, value));
            }
        };
        set("reached", "/reached", json!(due));
        if !has_failed || attempt == self.schedule.attempts {
            set("done", "/done", json!(due));
        }
        if has_run {
            set("last", "/last/due", run.clone());
        }
        if has_run && !has_failed {
            set("success", "/success/due", run);
        }
        Value::from_iter(fields)
    }

    /// The status lacks a run that still goes on, and one whose process has crashed after saving
    /// its outcome. Neither was skipped.
    async fn skipped_between(&self, reached: u64, due: u64) -> usize {
        let mut missed = self
            .schedule
            .after(reached)
            .take_while(|missed| *missed < due)
            .take(MAX_SKIPPED);
        while let Some(first) = missed.next() {
            let exists = self.records.exists(format!("@{first}")).await;
            if !exists.unwrap_or(false) {
                return 1 + missed.count();
            }
        }
        0
    }
}

/// Returns the schedules of a status, each with its `since`. Processes of an older version write
/// only the current one.
fn schedules(status: &Value) -> BTreeMap<String, u64> {
    let known = status
        .get("schedules")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
        .filter_map(|(schedule, since)| Some((schedule.clone(), since.as_u64()?)));
    text(status, "/schedule")
        .zip(number(status, "/since"))
        .into_iter()
        .chain(known)
        .collect()
}

fn next_due(schedule: &str, after: u64) -> Option<u64> {
    Schedule::parse(schedule)?.next(after)
}

pub(super) fn encode(outcome: &Outcome) -> Value {
    match outcome {
        Outcome::Succeeded { ended } => json!({ "result": "succeeded", "ended": ended }),
        Outcome::Failed { ended, error } => {
            let error: String = error.chars().take(MAX_ERROR_CHARS).collect();
            json!({ "result": "failed", "ended": ended, "error": error })
        }
        Outcome::Skipped => json!({ "result": "skipped" }),
    }
}

/// An unknown outcome starts no further attempt.
pub(super) fn decode(saved: &Value) -> Outcome {
    let ended = number(saved, "/ended").unwrap_or(0);
    match text(saved, "/result").as_deref() {
        Some("succeeded") => Outcome::Succeeded { ended },
        Some("failed") => Outcome::Failed {
            ended,
            error: text(saved, "/error").unwrap_or_default(),
        },
        _ => Outcome::Skipped,
    }
}

/// The members of both objects. Those of `new` win.
fn merged(old: Value, new: Value) -> Value {
    let members = |value| {
        if let Value::Object(members) = value {
            members
        } else {
            serde_json::Map::new()
        }
    };
    members(old).into_iter().chain(members(new)).collect()
}
