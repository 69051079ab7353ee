//! Reads and replaces the records of a job. Each is the saved result of an idempotent call.
//! `docs/reference/formats.md` has their format.
//!
//! A result is replaced in two requests: one forgets it, and one saves the new one. So the status
//! has a copy meanwhile, and after a crash in between.

use std::fmt::Display;
use std::time::Duration;

use serde_json::Value;

use super::{RESULT_NAME, now};
use crate::options::Options;
use crate::{LockError, LockManager, LockRequest, Release};

pub(super) const STATUS: &str = "@status";
const COPY: &str = "@copy";
pub(super) const STARTED: &str = "@started";
pub(super) const LISTED: &str = "%distlock.job";

/// The length of an [`era`]. It is well below the 365 days for which a record is kept.
const ERA_SECS: u64 = 100 * 24 * 60 * 60;

#[derive(Clone)]
pub(super) struct Records {
    pub(super) locks: LockManager,
    /// The job's key.
    pub(super) name: String,
    pub(super) options: Options,
}

impl Records {
    fn key(&self, suffix: impl Display) -> String {
        format!("{}{suffix}", self.name)
    }

    /// Asks for the lock on the job's key with this suffix.
    pub(super) fn lock(&self, suffix: impl Display) -> LockRequest {
        self.locks
            .lock(self.key(suffix))
            .with(|_| self.options)
            .fencing_token(false)
    }

    /// Looks without a lock, so it needs no right to write.
    pub(super) async fn has_status(&self) -> Result<bool, LockError> {
        for suffix in [STATUS, COPY] {
            match self.exists(suffix).await {
                Ok(false) | Err(LockError::InvalidKey { .. }) => {}
                found => return found,
            }
        }
        Ok(false)
    }

    pub(super) async fn exists(&self, suffix: impl Display) -> Result<bool, LockError> {
        let found = self.locks.status(self.key(suffix)).await?;
        Ok(found.result.is_some() || found.is_held())
    }

    pub(super) async fn status(&self) -> Result<Option<Value>, LockError> {
        match self.read(STATUS).await? {
            None => self.read(COPY).await,
            status => Ok(status),
        }
    }

    /// Returns `None` also if the status is being replaced, or can't be read now.
    pub(super) async fn try_status(&self) -> Option<Value> {
        let options = self.options.wait(Duration::ZERO).retry(0);
        let records = Records {
            options,
            ..self.clone()
        };
        records.read(STATUS).await.ok()?
    }

    /// Replaces the status by what `change` returns for it, and returns that. The lock keeps other
    /// writers out, and readers wait for it.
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
            // Without a status, the copy is all that a crash has left, so it stays until the status
            // is saved.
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

    /// Returns `None` if there is no record, or none that can be read.
    pub(super) async fn read(&self, suffix: &str) -> Result<Option<Value>, LockError> {
        // The call's function runs only if there is no record. It then fails with `None`, so
        // nothing is saved. The call's own errors are `Some`.
        match self.get_or_save(suffix, Err(None)).await {
            Ok(saved) => Ok(Some(saved)),
            Err(None | Some(LockError::UnreadableResult { .. })) => Ok(None),
            Err(Some(error)) => Err(error),
        }
    }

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

    /// Returns the saved record. If there is none, this returns `otherwise`, and saves an `Ok`.
    async fn get_or_save<E: From<LockError>>(
        &self,
        suffix: &str,
        otherwise: Result<Value, E>,
    ) -> Result<Value, E> {
        let request = self
            .lock(suffix)
            .reentrant(true)
            .release(Release::Confirmed)
            .idempotent(Options::MAX_KEEP)
            .name(RESULT_NAME);
        Box::pin(request.run(async { otherwise })).await
    }
}

/// The number of the present period of 100 days. A job saves its records again in each, so that
/// they never expire while it is scheduled.
pub(super) fn era() -> u64 {
    now() / ERA_SECS
}

pub(super) fn number(object: &Value, path: &str) -> Option<u64> {
    object.pointer(path)?.as_u64()
}

pub(super) fn text(object: &Value, path: &str) -> Option<String> {
    object.pointer(path)?.as_str().map(str::to_owned)
}
