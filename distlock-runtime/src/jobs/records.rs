//! A small key-value store for the records of a job, built on idempotent calls.
//!
//! A record is the saved result of an idempotent call with the key `<job><suffix>`.
//! `docs/reference/formats.md` has the formats. The basic operation is `get_or_save`:
//!
//! - To read, the call's function fails, so it saves nothing if there is no record.
//! - To write, the function returns the value. A saved result is never overwritten, so `replace`
//!   first deletes the old one.
//!
//! Replacing is therefore not atomic, and a crash in between loses the record. The status must
//! survive that. So its writer takes the lock `<job>@status`, and then:
//!
//! 1. Reads the status, or the copy if there is no status.
//! 2. Saves the new value as the copy, unless the copy is the only record left.
//! 3. Replaces the status.
//! 4. Deletes the copy.
//!
//! Once a status has been saved, the status or the copy exists after each step. Readers fall back
//! to the copy.

use std::fmt::Display;
use std::time::Duration;

use serde_json::Value;

use super::{RESULT_NAME, now};
use crate::options::Options;
use crate::{LockError, LockManager, LockRequest, Release};

// The suffixes of the records' keys. The module `jobs` says what each record holds.
pub(super) const STATUS: &str = "@status";
const COPY: &str = "@copy";
pub(super) const STARTED: &str = "@started";
pub(super) const LISTED: &str = "%distlock.job";

/// The length of an [`era`]. It is well below the 365 days for which a record is kept.
const ERA_SECS: u64 = 100 * 24 * 60 * 60;

/// Access to the records of one job.
#[derive(Clone)]
pub(super) struct Records {
    pub(super) locks: LockManager,
    /// The job's key.
    pub(super) name: String,
    /// The options for all locks of the job.
    pub(super) options: Options,
}

impl Records {
    fn key(&self, suffix: impl Display) -> String {
        format!("{}{suffix}", self.name)
    }

    /// Returns a request for the lock on the job's key with `suffix`.
    pub(super) fn lock(&self, suffix: impl Display) -> LockRequest {
        self.locks
            .lock(self.key(suffix))
            .with(|_| self.options)
            .fencing_token(false)
    }

    /// Returns whether the status or its copy exists. This takes no lock, so it needs no write
    /// permission.
    pub(super) async fn has_status(&self) -> Result<bool, LockError> {
        for suffix in [STATUS, COPY] {
            match self.exists(suffix).await {
                // A key that is too long for the suffix can't belong to a job.
                Ok(false) | Err(LockError::InvalidKey { .. }) => {}
                found => return found,
            }
        }
        Ok(false)
    }

    /// Returns whether a record is saved or its lock is held. This takes no lock.
    pub(super) async fn exists(&self, suffix: impl Display) -> Result<bool, LockError> {
        let found = self.locks.status(self.key(suffix)).await?;
        Ok(found.result.is_some() || found.is_held())
    }

    /// Reads the status, or its copy if there is no status.
    pub(super) async fn status(&self) -> Result<Option<Value>, LockError> {
        match self.read(STATUS).await? {
            None => self.read(COPY).await,
            status => Ok(status),
        }
    }

    /// Reads the status without waiting. Returns `None` if there is none, if it is being replaced,
    /// or after an error.
    pub(super) async fn try_status(&self) -> Option<Value> {
        let options = self.options.wait(Duration::ZERO).retry(0);
        let records = Records {
            options,
            ..self.clone()
        };
        records.read(STATUS).await.ok()?
    }

    /// Replaces the status with what `change` returns for it, and returns the new status. The
    /// status's lock excludes other writers. A reader that finds no status waits for that lock.
    pub(super) async fn change_status(
        &self,
        change: impl FnOnce(Value) -> Value,
    ) -> Result<Value, LockError> {
        let replace = async {
            self.replace(LISTED, era().into()).await?;
            let status = self.read(STATUS).await?;
            let copy = if status.is_none() {
                self.read(COPY).await?
            } else {
                None
            };
            let new = change(status.clone().or(copy.clone()).unwrap_or_default());
            // Without a status, the copy is all that a crash has left. Replacing the copy would
            // delete it first, so leave it until the status is saved.
            if status.is_some() {
                self.replace(COPY, new.clone()).await?;
            }
            self.replace(STATUS, new.clone()).await?;
            if status.is_some() || copy.is_some() {
                self.forget(COPY).await?;
            }
            Ok(new)
        };
        Box::pin(self.lock(STATUS).run(replace)).await
    }

    /// Reads a record. Returns `None` if there is none, or if it is unreadable.
    pub(super) async fn read(&self, suffix: &str) -> Result<Option<Value>, LockError> {
        // The call's function runs only if there is no record. It then fails with `None`, so
        // nothing is saved. The call's own errors are `Some`.
        match self.get_or_save(suffix, Err(None)).await {
            Ok(saved) => Ok(Some(saved)),
            Err(None | Some(LockError::UnreadableResult { .. })) => Ok(None),
            Err(Some(error)) => Err(error),
        }
    }

    /// Saves `new` as a record. If another value is saved, this deletes that first.
    pub(super) async fn replace(&self, suffix: &str, new: Value) -> Result<(), LockError> {
        match self.get_or_save(suffix, Ok(new.clone())).await {
            Ok(saved) if saved == new => return Ok(()),
            Ok(_) | Err(LockError::UnreadableResult { .. }) => self.forget(suffix).await?,
            Err(error) => return Err(error),
        }
        self.get_or_save(suffix, Ok(new)).await.map(drop)
    }

    async fn forget(&self, suffix: &str) -> Result<(), LockError> {
        self.locks.forget(self.key(suffix)).await.map(drop)
    }

    /// Returns the saved record. If there is none, returns `otherwise`, and saves it if it is `Ok`.
    async fn get_or_save<E: From<LockError>>(
        &self,
        suffix: &str,
        otherwise: Result<Value, E>,
    ) -> Result<Value, E> {
        // Reentrant, because `change_status` already holds the lock of the status.
        let request = self
            .lock(suffix)
            .reentrant(true)
            .release(Release::Confirmed)
            .idempotent(Options::MAX_KEEP)
            .name(RESULT_NAME);
        Box::pin(request.run(async { otherwise })).await
    }
}

/// Returns the number of the current period of 100 days. A job saves its records again in each era,
/// so that they never expire while it is scheduled.
pub(super) fn era() -> u64 {
    now() / ERA_SECS
}

/// Returns the number at the JSON pointer `path`.
pub(super) fn number(object: &Value, path: &str) -> Option<u64> {
    object.pointer(path)?.as_u64()
}

/// Returns the string at the JSON pointer `path`.
pub(super) fn text(object: &Value, path: &str) -> Option<String> {
    object.pointer(path)?.as_str().map(str::to_owned)
}
