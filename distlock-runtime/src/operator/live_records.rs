//! Recognizes the records that `forget` must not delete as if they were saved results.

use crate::store::MARK_SUFFIX;
use crate::types::key::{Key, invalid};
use crate::types::reserved::{is_own_record, is_scheduled};
use crate::{LockError, LockManager};

impl LockManager {
    /// Returns whether `key` holds the state of an existing job, or the outcome of one of its runs.
    /// Fails if `key` holds a mark, because that mark's attempt may still be running.
    pub(super) async fn has_live_record(&self, key: &Key) -> Result<bool, LockError> {
        let key = key.as_str();
        if key.ends_with(MARK_SUFFIX) && self.own_record(key).await?.is_some() {
            let reason = format!("the key holds a mark; to clear the mark, omit `{MARK_SUFFIX}`");
            return Err(invalid(key.to_owned(), reason));
        }

        let (job, end) = key.rsplit_once('@').unwrap_or_default();
        let may_be_record = end == "status" || end.starts_with(|it: char| it.is_ascii_digit());
        if !may_be_record || self.own_record(key).await?.is_none() {
            return Ok(false);
        }

        let state = self.own_record(&format!("{job}@status")).await?;
        Ok(state.is_some_and(|state| is_scheduled(&state, None)))
    }

    /// Returns the value of `key` if it is one of distlock's own records.
    async fn own_record(&self, key: &str) -> Result<Option<String>, LockError> {
        self.engine.migrated().await?;
        let stored = self
            .engine
            .stored_value(key, self.operator_timeout())
            .await?;
        Ok(stored.filter(|stored| is_own_record(stored)))
    }
}
