//! What a job saves: the outcome of each attempt, and its status. `docs/reference/formats.md` has the format.

use std::time::{Duration, SystemTime};

use futures_util::TryFutureExt;
use serde_json::{Value, json};

use super::schedule::SKEW;
use super::{Job, NAME, now};
use crate::clock::from_unix_millis;
use crate::events::Outcome;
use crate::options::Options;
use crate::{Key, LockError, LockManager, LockRequest};

/// Others hold the status only for a few requests.
const WAIT: Duration = Duration::from_secs(5);

/// In characters. The rest of an error is only logged.
const LONGEST_ERROR: usize = 500;

/// More skipped runs than this aren't counted at once.
const MOST_SKIPPED: usize = 10_000;

/// Describes when a scheduled job last ran, and how that ended. Its texts come from the store: escape them before you show them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobStatus {
    /// The schedule of the replica that has started last, such as `every 3600s` or `0 2 * * * in Europe/Berlin`.
    pub schedule: String,
    /// When the last run that has ended was due.
    pub last_due: Option<SystemTime>,
    /// When it ended.
    pub last_end: Option<SystemTime>,
    /// The beginning of its error, if it failed.
    pub last_error: Option<String>,
    /// When the last successful run ended.
    pub last_success: Option<SystemTime>,
}

impl LockManager {
    /// Tells when the [scheduled job](LockRequest::schedule) with this key last ran. Returns `None` if no process has scheduled it.
    ///
    /// The status is written after a run's outcome, so it misses a run whose process crashes in between. A crash while it is
    /// being replaced erases it until the next run or start.
    ///
    /// # Errors
    ///
    /// Those of [`status`](Self::status).
    ///
    /// # Cancel safety
    ///
    /// You can drop the future at any time.
    pub async fn job_status(&self, key: impl Into<String>) -> Result<Option<JobStatus>, LockError> {
        let Ok(key) = Key::new(format!("{}@status", key.into())) else { return Ok(None) };
        let found = self.status(key.clone()).await?;
        if found.result.is_none() && !found.is_held() {
            return Ok(None);
        }
        let (options, _) = Options::new().of_job()?;
        let status = read(LockRequest { options, ..self.lock(key) }).await?;
        Ok(status.map(|status| {
            let time = |path| from_unix_millis(number(&status, path)?.saturating_mul(1_000));
            JobStatus {
                schedule: text(&status, "/schedule").unwrap_or_default(),
                last_due: time("/last/due"),
                last_end: time("/last/ended"),
                last_error: text(&status, "/last/error"),
                last_success: time("/success/ended"),
            }
        }))
    }
}

impl Job {
    /// Returns up to when no due time is made up for: the job had another schedule, or that run is done. Another schedule may have kept its
    /// outcome for a shorter time.
    pub(super) async fn register(&self) -> Result<u64, LockError> {
        let start = now();
        let mut has_failed = false;
        let status = loop {
            match self.register_once(start).await {
                Ok(status) => break status,
                Err(error) => {
                    if !std::mem::replace(&mut has_failed, true) && !matches!(error, LockError::ShuttingDown) {
                        self.log.status_not_saved(&error);
                    }
                    self.recover(error).await?;
                }
            }
        };
        let since = number(&status, "/since").unwrap_or(start).min(start);
        self.report_success(number(&status, "/success/due").unwrap_or(0).max(since), number(&status, "/success/ended"));
        Ok(number(&status, "/done").unwrap_or(0).max(since).min(start))
    }

    async fn register_once(&self, start: u64) -> Result<Value, LockError> {
        let new = json!({ "schedule": self.schedule.to_string(), "since": start });
        match save(self.lock("status"), new.clone()).await {
            Ok(status) if self.has_schedule(&status) => return Ok(status),
            Ok(_) | Err(LockError::UnreadableResult { .. }) => {}
            Err(error) => return Err(error),
        }
        self.change_status(|old| if self.has_schedule(&old) { old } else { merged(old, new) }).await
    }

    /// Notes an outcome that this replica has decided, and reports the due times before it that nobody has reached.
    pub(super) async fn record(&self, due: u64, attempt: u32, outcome: &Outcome) {
        let mut reached = None;
        let change = |old: Value| {
            reached = number(&old, "/reached").max(number(&old, "/since")).filter(|_| self.has_schedule(&old));
            let run = merged(encode(outcome), json!({ "due": due }));
            let has_failed = matches!(outcome, Outcome::Failed { .. });
            let news = [
                ("reached", "/reached", json!(due), true),
                ("done", "/done", json!(due), !has_failed || attempt == self.schedule.attempts),
                ("last", "/last/due", run.clone(), !matches!(outcome, Outcome::Skipped)),
                ("success", "/success/due", run, matches!(outcome, Outcome::Succeeded { .. })),
            ];
            // A late run sets nothing back. A due time far ahead comes from a wrong clock.
            let has_later =
                |path| number(&old, path).is_some_and(|later| later > due && later <= now() + SKEW.as_secs());
            let news = news.into_iter().filter(|(_, path, _, applies)| *applies && !has_later(path));
            let news = news.map(|(name, _, value, _)| (name, value)).collect();
            // The store may have been emptied.
            merged(merged(json!({ "schedule": self.schedule.to_string(), "since": due - 1 }), old), news)
        };
        match self.change_status(change).await {
            Ok(_) => self.log.missed(due, self.skipped_between(reached.unwrap_or(due), due).await),
            Err(error) => self.log.status_not_saved(&error),
        }
    }

    /// The status lacks a run that still goes on, and one whose process has crashed after saving its outcome. Neither was skipped.
    async fn skipped_between(&self, reached: u64, due: u64) -> usize {
        let locks = LockManager { engine: self.engine.clone() };
        let mut missed = self.schedule.after(reached).take_while(|missed| *missed < due).take(MOST_SKIPPED);
        while let Some(first) = missed.next() {
            let found = locks.status(format!("{}@{first}", self.name)).await;
            if !found.is_ok_and(|found| found.result.is_some() || found.is_held()) {
                return 1 + missed.count();
            }
        }
        0
    }

    /// No store replaces a result, so this forgets the old one. The lock keeps others from finding the gap.
    async fn change_status(&self, change: impl FnOnce(Value) -> Value) -> Result<Value, LockError> {
        let replace = async {
            let new = change(match read(self.lock("status")).await {
                Err(LockError::UnreadableResult { .. }) => Value::Null,
                old => old?.unwrap_or_default(),
            });
            let key = Key::new(format!("{}@status", self.name))?;
            let write = || self.engine.forget(&key).and_then(|_| save(self.lock("status"), new.clone()));
            // The old status may be gone, so this goes on for as long as the lock is held.
            loop {
                match write().await {
                    Err(error) if error.is_transient() => self.recover(error).await?,
                    written => return written,
                }
            }
        };
        Box::pin(self.lock("status").wait(WAIT).run(replace)).await
    }

    fn has_schedule(&self, status: &Value) -> bool {
        text(status, "/schedule") == Some(self.schedule.to_string())
    }
}

/// Returns the saved status. If there is none, this saves `new`.
async fn save(request: LockRequest, new: Value) -> Result<Value, LockError> {
    request.wait(WAIT).reentrant(true).idempotent(Options::MAX_KEEP).name(NAME).run(async { Ok(new) }).await
}

async fn read(request: LockRequest) -> Result<Option<Value>, LockError> {
    let request = request.wait(WAIT).reentrant(true).idempotent(Options::MAX_KEEP).name(NAME);
    // The function runs only if there is no result, and an error isn't saved.
    request
        .run(async { Err::<Value, _>(None) })
        .await
        .map(Some)
        .or_else(|error: Option<LockError>| error.map_or(Ok(None), Err))
}

pub(super) fn encode(outcome: &Outcome) -> Value {
    match outcome {
        Outcome::Succeeded { ended } => json!({ "result": "succeeded", "ended": ended }),
        Outcome::Failed { ended, error } => {
            json!({ "result": "failed", "ended": ended, "error": error.chars().take(LONGEST_ERROR).collect::<String>() })
        }
        Outcome::Skipped => json!({ "result": "skipped" }),
    }
}

/// An unknown outcome starts no further attempt.
pub(super) fn decode(saved: &Value) -> Outcome {
    let ended = number(saved, "/ended").unwrap_or(0);
    match text(saved, "/result").as_deref() {
        Some("succeeded") => Outcome::Succeeded { ended },
        Some("failed") => Outcome::Failed { ended, error: text(saved, "/error").unwrap_or_default() },
        _ => Outcome::Skipped,
    }
}

/// The members of both objects. Those of `new` win.
fn merged(old: Value, new: Value) -> Value {
    let members = |value| if let Value::Object(members) = value { members } else { serde_json::Map::new() };
    members(old).into_iter().chain(members(new)).collect()
}

fn number(object: &Value, path: &str) -> Option<u64> {
    object.pointer(path)?.as_u64()
}

fn text(object: &Value, path: &str) -> Option<String> {
    object.pointer(path)?.as_str().map(str::to_owned)
}
