//! The operator's API for at-most-once calls: lists the keys in doubt, and resolves or clears them.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Serialize;

use super::format::{CLEARED, StoredMark, cut, mark_key};
use super::slot::Slot;
use crate::LockError;
use crate::call::engine::Engine;
use crate::call::saved::{Record, to_json};
use crate::error::invalid;
use crate::key::Key;
use crate::lease::{Lease, save};
use crate::options::Options;
use crate::request::{CallResult, key_only};
use crate::store::{MARK_SUFFIX, StoreError};

/// How many keys a listing checks concurrently.
const CONCURRENCY: usize = 32;

/// Describes a key in doubt: a call with `at_most_once` has begun, and has ended without a result.
///
/// The texts come from the store. Escape them before you show them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Doubt {
    /// The key of the call.
    pub key: String,
    /// The process that began the attempt: `host/pid`, or the name that it has set.
    pub owner: String,
    /// When the attempt began, by that process's clock.
    pub since: SystemTime,
    /// The token of the attempt's lock, which its log shows, too.
    pub token: String,
    /// The call's `name`, or else the path of its function.
    pub name: Option<String>,
    /// When the store deletes the mark. From then on, the next call runs the function.
    pub expires: Option<SystemTime>,
}

impl Engine {
    /// Lists the keys in doubt that begin with `prefix`, oldest first.
    pub(crate) async fn doubts(
        &self,
        prefix: &str,
        timeout: Duration,
    ) -> Result<Vec<Doubt>, StoreError> {
        let marks = self
            .store
            .list_marks(cut(prefix), timeout)
            .map_ok(|page| stream::iter(page).map(Ok))
            .try_flatten();
        let found = marks.map_ok(|mark: String| async move { self.doubt_at(&mark, timeout).await });
        let found = found
            .try_buffer_unordered(CONCURRENCY)
            .try_filter_map(|doubt| std::future::ready(Ok(doubt)));
        let mut doubts: Vec<Doubt> = found.try_collect().await?;
        // The store was asked for a prefix that may have been truncated.
        doubts.retain(|doubt| doubt.key.starts_with(prefix));
        doubts.sort_by(|a, b| (a.since, &a.key).cmp(&(b.since, &b.key)));
        Ok(doubts)
    }

    /// Returns the doubt about `key`, if it is in doubt.
    pub(crate) async fn doubt(
        &self,
        key: &Key,
        timeout: Duration,
    ) -> Result<Option<Doubt>, StoreError> {
        self.doubt_at(mark_key(key.as_str()).as_str(), timeout)
            .await
    }

    /// Returns the doubt that a mark stands for. There is none if the key has a result, or if the
    /// mark's author still holds the lock.
    async fn doubt_at(
        &self,
        mark_key: &str,
        timeout: Duration,
    ) -> Result<Option<Doubt>, StoreError> {
        let Some(mark) = self.mark_at(mark_key, timeout).await? else {
            return Ok(None);
        };
        let key = mark
            .key
            .as_deref()
            .or(mark_key.strip_suffix(MARK_SUFFIX))
            .unwrap_or_default()
            .to_owned();
        let status = self.store.status(key_only(&key, timeout)).await?;
        if status.result.is_some()
            || status
                .holders
                .iter()
                .any(|holder| holder.token.as_ref() == Some(&mark.token))
        {
            return Ok(None);
        }
        let expires = self
            .store
            .status(key_only(mark_key, timeout))
            .await?
            .result
            .and_then(|result| result.expires);
        // The attempt may have cleared its mark and released its lock since the first read.
        let mark = self
            .mark_at(mark_key, timeout)
            .await?
            .filter(|again| again.token == mark.token);
        Ok(mark.map(|mark| Doubt {
            key,
            owner: mark.owner,
            since: mark.since,
            token: mark.token,
            name: mark.name,
            expires,
        }))
    }

    async fn mark_at(
        &self,
        mark_key: &str,
        timeout: Duration,
    ) -> Result<Option<StoredMark>, StoreError> {
        Ok(self
            .store
            .result(key_only(mark_key, timeout))
            .await?
            .and_then(StoredMark::parse))
    }

    /// Returns whether `key` has a mark. A permanent error counts as `false`: then the store saves
    /// no results, or this user may not read marks.
    pub(crate) async fn has_mark(&self, key: &Key) -> Result<bool, StoreError> {
        match self
            .mark_at(
                mark_key(key.as_str()).as_str(),
                self.defaults.command_timeout,
            )
            .await
        {
            Err(error) if !error.is_transient() => Ok(false),
            mark => Ok(mark?.is_some()),
        }
    }

    /// Clears the mark of the key that `lease` holds. Returns whether the key has a result.
    pub(crate) async fn clear_mark(self: Arc<Self>, lease: &Lease) -> Result<bool, StoreError> {
        let slot = Slot::of(self, lease.request());
        // If this process was paused, the mark may be that of a new holder.
        let clear = |stored: Option<&str>| {
            (stored.is_some_and(|text| text != CLEARED) && lease.is_held())
                .then(|| CLEARED.to_owned())
        };
        slot.swap(slot.timeout(), Duration::ZERO, clear).await?;
        Ok(slot
            .engine
            .store
            .result(key_only(lease.key(), slot.timeout()))
            .await?
            .is_some())
    }

    /// Saves `result` for the key that `lease` holds, as its attempt would have. Returns `false` if
    /// there is no doubt to resolve.
    ///
    /// The mark stays, so that a mistake can be corrected.
    pub(crate) async fn resolve(
        &self,
        lease: &Lease,
        result: &impl Serialize,
    ) -> Result<bool, LockError> {
        let request = lease.request();
        let key = request.keys.given_first();
        let timeout = request.settings.command_timeout;
        let result =
            to_json(result, request.max_result_bytes).map_err(|why| invalid("result", why))?;
        let resolving = async {
            let Some(mark) = self
                .mark_at(mark_key(key.as_str()).as_str(), timeout)
                .await?
            else {
                return Ok(false);
            };
            let record = Record::parse(&mark.text)
                .map_err(|_| StoreError::permanent("the key's mark can't be read"))?;
            if let Some(saved) = self.store.result(key_only(key.as_str(), timeout)).await? {
                // Only an operator's earlier result may be replaced, never that of the function.
                if Record::parse(&saved).and_then(|saved| saved.get("resolved")) != Ok(Some(true)) {
                    return Ok(false);
                }
                self.store.forget(key_only(key.as_str(), timeout)).await?;
            }
            let keep = mark.keep.clamp(Options::MIN_KEEP, Options::MAX_KEEP);
            let saved = CallResult::new(key.clone(), record.resolved(&result), keep);
            let is_saved = save(
                &*self.store,
                &lease.root_of(key).acquisition().saving(Some(saved)),
                None,
            )
            .await?;
            if is_saved {
                Ok(true)
            } else {
                Err(StoreError::transient(
                    "the lock was lost before the result was saved",
                ))
            }
        };
        resolving
            .await
            .map_err(|source| LockError::store(format!("resolve `{key}`"), source))
    }
}
