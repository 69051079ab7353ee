//! The status record of a job, and the rule for catching up a missed run.
//!
//! The status is a JSON object. Writers keep the members that they don't know.
//!
//! | Member | Meaning |
//! |---|---|
//! | `schedule`, `since` | The last writer's schedule, and the time after which its due times count |
//! | `schedules` | All active schedules, each with its `since` |
//! | `reached` | The last due time with any outcome |
//! | `done` | The last due time that gets no further attempt |
//! | `last`, `success` | The last run and the last successful run, each with its `due` |
//! | `era` | The era in which the status was written (see `records`) |
//!
//! A job has several schedules during a rolling deployment, or beside a canary. A schedule is added
//! when a replica starts with it. It is removed when another schedule records an outcome, if one of
//! its own due times has passed without an outcome.
//!
//! # Catching up
//!
//! A replica that starts runs its latest past due time, and only that one, if both hold:
//!
//! 1. The due time is after `done`.
//! 2. An active schedule has the same due time, after its `since`.
//!
//! So a new schedule runs nothing from before it was deployed, and a new spelling of the same
//! schedule (`@hourly` for `every 3600s`) misses nothing.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::records::{STATUS, era, number, text};
use super::schedule::MAX_SKEW;
use super::{Job, Schedule, now};
use crate::LockError;
use crate::events::Outcome;

/// The length to which a saved error is truncated.
const MAX_ERROR_CHARS: usize = 500;

/// The cap on the number of skipped due times that one report counts.
const MAX_SKIPPED: usize = 10_000;

/// The cap on the number of schedules in a status, not counting the writer's.
const MAX_SCHEDULES: usize = 15;

impl Job {
    /// Adds this replica's schedule to the status, and retries after store errors. Returns the time
    /// after which this replica runs due times: its start, or just before a missed due time.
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
        // Seed the gauges from the status. A job that has never succeeded counts from `since`.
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

    /// Returns the status. Writes it first, unless it already has this schedule and the current
    /// era.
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

    /// Returns the latest due time up to `start`, if it has to be caught up.
    ///
    /// For example, a replica with `@hourly` starts at 8:03. The status has `every 3600s` since
    /// yesterday, and `done` is 7:00. Then 8:00 was due under an active schedule, and is returned.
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

    /// Returns `status` with `schedules`, and with this replica's schedule as the current one. If
    /// that schedule isn't in `schedules` yet, its `since` is `start`.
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

    /// Writes an outcome that this replica has decided to the status, and reports earlier due times
    /// that no replica has reached. A failure is only logged.
    pub(super) async fn record_outcome(&self, due: u64, attempt: u32, outcome: &Outcome) {
        // If this schedule is new to the status, `reached` stays `due`, so nothing counts as
        // skipped.
        let mut reached = due;
        let change = |old: Value| {
            let mut schedules = schedules(&old);
            let reached_by_any = number(&old, "/reached").unwrap_or(0);
            let own = self.schedule.to_string();
            if let Some(since) = schedules.get(&own) {
                reached = reached_by_any.max(*since);
            }
            // Remove another schedule if it had a due time between the last outcome and this one.
            // No replica ran that due time, so the schedule is no longer deployed.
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

        // A late outcome must not replace the outcome of a later due time. The exception is a due
        // time beyond `horizon`, which may come from a clock that has since been corrected. If this
        // attempt has run, `start_run` has already found that a due time in the future doesn't
        // count. If it was skipped, only a due time beyond the allowed skew is replaced.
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

    /// Counts the skipped due times between `reached` and `due`.
    ///
    /// The status lacks a run that is still in progress, and a run whose process crashed after
    /// saving its outcome. Neither was skipped. So the count begins at the first due time whose key
    /// has neither a holder nor a result.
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

/// Returns the active schedules of a status, each with its `since`. Older versions of distlock
/// write only `schedule` and `since`, so these are included.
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

/// Returns the first due time of a saved schedule after `after`. Returns `None` also if this
/// process can't parse the schedule.
fn next_due(schedule: &str, after: u64) -> Option<u64> {
    Schedule::parse(schedule)?.next(after)
}

/// Converts an outcome to its saved form.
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

/// Reads a saved outcome. An unknown result counts as `Skipped`, so it starts no further attempt.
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

/// Merges two JSON objects. On a conflict, the member of `new` wins.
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
