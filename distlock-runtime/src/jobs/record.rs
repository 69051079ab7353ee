//! A JSON value in the store that all replicas change by compare-and-swap.
//!
//! The value is saved in the form of an idempotent call's result, because older versions of
//! distlock read and write it with such calls. They hold the lock of its key while they replace
//! it, and a compare-and-swap fails while that lock is held. So neither loses the other's change.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use crate::call::Purpose;
use crate::clock::Time;
use crate::options::Options;
use crate::request::{Identity, Request};
use crate::store::{Cause, Replacement, StoreError, key_is_busy};
use crate::sync::Mutex;
use crate::{LockError, LockManager, Release, task};

/// The name under which all jobs save their results. With one name, an annotated function and the
/// command `distlock` can share a job.
pub(super) const RESULT_NAME: &str = "distlock job";

/// The maximum pause before a request is repeated.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Access to one value.
pub(super) struct Record {
    locks: LockManager,
    request: Arc<Request>,
    /// The key that is read if this one has no value.
    backup: Option<Arc<Request>>,
    keep: Duration,
    /// How long requests are repeated after transient errors and conflicts.
    patience: Duration,
    /// The text that the store had at the last request.
    seen: Mutex<Option<String>>,
}

impl Record {
    /// Validates the key, and that the store saves results. Sends nothing.
    pub(super) fn new(
        locks: &LockManager,
        key: String,
        keep: Duration,
        patience: Duration,
    ) -> Result<Record, LockError> {
        Ok(Record {
            locks: locks.clone(),
            request: request(locks, key)?,
            backup: None,
            keep,
            patience,
            seen: Mutex::default(),
        })
    }

    pub(super) fn with_backup(self, key: String) -> Result<Record, LockError> {
        Ok(Record {
            backup: Some(request(&self.locks, key)?),
            ..self
        })
    }

    fn key(&self) -> &str {
        self.request.keys.first().as_str()
    }

    /// Reads the value. It is null if there is none, or if it is unreadable.
    pub(super) async fn read(&self) -> Result<Value, LockError> {
        let mut stored = self.read_text(&self.request).await?;
        let mut value = self.value_of(stored.as_deref()).await?;
        // An older version may have saved the value, and deleted its backup, between the two reads.
        if value.is_null() && self.backup.is_some() {
            stored = self.read_text(&self.request).await?;
            value = parse(self.key(), stored.as_deref())?;
        }
        *self.seen.lock() = stored;
        Ok(value)
    }

    async fn read_text(&self, request: &Request) -> Result<Option<String>, LockError> {
        let read = || self.locks.engine.read_value(request);
        let text = self.retry(Time::after(self.patience), read).await;
        text.map_err(|source| self.failed("read", source))
    }

    /// Applies `change` to the value that the last request has seen, and saves the result. After a
    /// conflict, `change` is called again with the store's value. If `change` leaves the value as
    /// it is, nothing is sent, so [`read`](Self::read) it before.
    pub(super) async fn change<T>(
        &self,
        purpose: Purpose,
        mut change: impl FnMut(&mut Value) -> Result<T, LockError>,
    ) -> Result<T, LockError> {
        let until = Time::after(self.patience);
        let mut pause = Duration::ZERO;
        loop {
            let stored = self.seen.lock().clone();
            let old = self.value_of(stored.as_deref()).await?;
            let mut new = old.clone();
            let output = change(&mut new)?;
            if new == old || self.replace(stored, new, purpose, until).await? {
                return Ok(output);
            }
            if Time::now() >= until {
                return Err(self.failed("save", key_is_busy()));
            }
            // The first conflict is common: another replica has written since the last request.
            if !pause.is_zero() {
                self.locks
                    .engine
                    .pause(pause.mul_f64(fastrand::f64()))
                    .await?;
            }
            pause = (2 * pause).clamp(MAX_PAUSE / 100, MAX_PAUSE);
        }
    }

    /// Saves `value` if the store has the text `old`. Returns whether it did.
    async fn replace(
        &self,
        old: Option<String>,
        value: Value,
        purpose: Purpose,
        until: Time,
    ) -> Result<bool, LockError> {
        // The token makes the text unique, so a repeated request recognizes its own write.
        let token = task::uuid().to_string();
        let new = json!({ "format": 2, "name": RESULT_NAME, "result": value, "token": token });
        let new = new.to_string();
        let replacement = Replacement {
            old: old.as_deref(),
            new: &new,
            keep: self.keep,
        };
        let engine = &self.locks.engine;
        let replace = || engine.replace_value(&self.request, replacement, purpose);
        let found = match self.retry(until, replace).await {
            Err(error) if error.is(Cause::NotImplemented) => {
                return Box::pin(self.delete_and_save(old, value)).await;
            }
            found => found.map_err(|source| self.failed("save", source))?,
        };
        let is_saved = found == old || found.as_ref() == Some(&new);
        *self.seen.lock() = if is_saved { Some(new) } else { found };
        Ok(is_saved)
    }

    /// Replaces the value on a custom store that never overwrites a result. The key's lock
    /// excludes other writers, but a crash between the two steps loses the value.
    async fn delete_and_save(&self, old: Option<String>, value: Value) -> Result<bool, LockError> {
        let lock = || self.locks.lock(self.key()).release(Release::Confirmed);
        let replace = async {
            self.read().await?;
            if *self.seen.lock() != old {
                return Ok(false);
            }
            self.locks.engine.forget(self.request.keys.first()).await?;
            let save = lock().idempotent(self.keep).name(RESULT_NAME);
            save.run(async { Ok::<_, LockError>(value) }).await?;
            self.read().await.map(|_| true)
        };
        lock().wait(self.patience).run(replace).await
    }

    /// Parses a stored text, or else the backup.
    async fn value_of(&self, stored: Option<&str>) -> Result<Value, LockError> {
        let (None, Some(backup)) = (stored, &self.backup) else {
            return parse(self.key(), stored);
        };
        parse(self.key(), self.read_text(backup).await?.as_deref())
    }

    /// Repeats a request after transient errors, until `until` or a shutdown. During an outage, it
    /// sends nothing.
    async fn retry<T, F: Future<Output = Result<T, StoreError>>>(
        &self,
        until: Time,
        send: impl Fn() -> F,
    ) -> Result<T, StoreError> {
        let engine = &self.locks.engine;
        let mut pause = Duration::ZERO;
        loop {
            let error = match send().await {
                Err(error) if error.is_transient() && Time::now() < until => error,
                answer => return answer,
            };
            let paused = async {
                engine.pause_after(&error, &self.request, until).await?;
                engine.pause(pause).await
            };
            if paused.await.is_err() {
                return Err(error);
            }
            pause = (2 * pause).clamp(MAX_PAUSE / 100, MAX_PAUSE);
        }
    }

    fn failed(&self, verb: &str, source: StoreError) -> LockError {
        LockError::store(format!("{verb} `{}`", self.key()), source)
    }
}

fn request(locks: &LockManager, key: String) -> Result<Arc<Request>, LockError> {
    locks.lock(&key).idempotent(Options::MIN_KEEP).check()?;
    // The default of `Store::replace_result` needs the lock although there is a result.
    let prepared = locks.lock(key).prepare(Identity::default())?;
    Ok(prepared.acquisition.request)
}

/// Returns the value in the text of a result record.
fn parse(key: &str, stored: Option<&str>) -> Result<Value, LockError> {
    let mut record: Value = stored
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default();
    let is_ours = text(&record, "name").as_deref() == Some(RESULT_NAME);
    match record.get_mut("result") {
        Some(value) if is_ours => Ok(value.take()),
        Some(_) => Err(LockError::DifferentRequest {
            key: key.to_owned(),
            reason: "a job needs this key; give the job or the other call another one".to_owned(),
        }),
        None => Ok(Value::Null),
    }
}

pub(super) fn number(object: &Value, member: &str) -> Option<u64> {
    object.get(member)?.as_u64()
}

pub(super) fn text(object: &Value, member: &str) -> Option<String> {
    object.get(member)?.as_str().map(str::to_owned)
}

/// Removes the null members from an object.
pub(super) fn object(mut value: Value) -> Value {
    if let Value::Object(members) = &mut value {
        members.retain(|_, member| !member.is_null());
    }
    value
}
