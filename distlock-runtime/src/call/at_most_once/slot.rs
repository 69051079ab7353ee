//! The store requests for one key's mark: reading it, changing it by compare-and-swap, and
//! determining its age.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use super::format::{OwnMark, StoredMark, Tombstone, Write, mark_key, outdated_key};
use crate::LockError;
use crate::base::clock::Time;
use crate::call::engine::Engine;
use crate::call::{Purpose, Retry, Swap};
use crate::request::{Request, key_only};
use crate::store::{LockStatus, Replacement, StoreError, key_is_busy};
use crate::types::key::Key;
use crate::types::options::{Options, Settings};

/// The maximum number of compare-and-swaps for one change. Only a few requests can race for the
/// same mark.
pub(super) const MAX_SWAPS: usize = 4;

/// The maximum size of `Engine::seen_marks`.
const MAX_SEEN_MARKS: usize = 10_000;

/// The location of one key's mark in the store.
#[derive(Debug)]
pub(super) struct MarkSlot {
    pub(super) engine: Arc<Engine>,
    /// The call's request. The mark belongs to its first key.
    call: Arc<Request>,
    /// The request for the mark's own key. Most attempts never need it.
    request: OnceLock<Arc<Request>>,
}

/// A mark, together with its age and expiry time according to the store's clock.
#[derive(Debug)]
pub(super) struct DatedMark {
    pub(super) mark: StoredMark,
    /// A lower bound for the time since the mark was written.
    pub(super) age: Duration,
    pub(super) expires: Option<SystemTime>,
    /// Whether the store reported the age. If it didn't, the age is measured from when this process
    /// first read the mark.
    pub(super) is_dated_by_store: bool,
}

impl DatedMark {
    /// Describes a mark whose age couldn't be read, as if it had just been written.
    pub(super) fn unknown(mark: StoredMark) -> DatedMark {
        DatedMark {
            mark,
            age: Duration::ZERO,
            expires: None,
            is_dated_by_store: false,
        }
    }

    /// Returns how long to wait to be certain that the attempt ended at least `time` ago.
    pub(super) fn until_over_for(&self, time: Duration) -> Duration {
        self.mark
            .horizon
            .saturating_add(time)
            .saturating_sub(self.age)
    }

    /// Returns whether the horizon is more than one lease away.
    fn is_far(&self) -> bool {
        let left = self.until_over_for(Duration::ZERO);
        self.mark.lease.is_some_and(|lease| left > lease)
    }

    /// Returns the error for a caller that can't proceed because this mark puts `key` in doubt.
    pub(super) fn in_doubt(&self, key: &str, retry_after: Option<Duration>) -> LockError {
        LockError::InDoubt {
            key: key.to_owned(),
            owner: self.mark.owner.clone(),
            since: self.mark.since,
            expires: self.expires,
            retry_after,
        }
    }
}

impl MarkSlot {
    /// Returns the slot for the result key of `call`.
    pub(super) fn of(engine: Arc<Engine>, call: Arc<Request>) -> MarkSlot {
        MarkSlot {
            engine,
            call,
            request: OnceLock::new(),
        }
    }

    /// Returns a copy of this slot for background requests.
    ///
    /// The copy uses the lock manager's command timeout. With the call's shorter timeout, the same
    /// requests would be sent to a slow store over and over.
    pub(super) fn in_background(&self) -> MarkSlot {
        let settings = Settings {
            command_timeout: self.engine.defaults.command_timeout,
            ..self.call.settings
        };
        let call = self.call.part(self.call.keys.clone(), &settings);
        MarkSlot::of(self.engine.clone(), Arc::new(call))
    }

    /// Returns the key that the mark belongs to.
    pub(super) fn key(&self) -> &str {
        self.call.keys.given_first().as_str()
    }

    /// Returns the request for the mark's own key, which may be on a different shard from the lock.
    pub(super) fn request(&self) -> &Arc<Request> {
        self.request
            .get_or_init(|| self.request_for(mark_key(self.key())))
    }

    /// Returns the slot that holds a copy of the mark if the attempt has outlived its horizon.
    pub(super) fn of_outdated(&self) -> MarkSlot {
        MarkSlot {
            request: self.request_for(outdated_key(self.key())).into(),
            ..MarkSlot::of(self.engine.clone(), self.call.clone())
        }
    }

    fn request_for(&self, key: String) -> Arc<Request> {
        let key = Key::new(key);
        debug_assert!(key.is_ok(), "a mark's key is within the limits");
        let settings = Settings {
            fencing_token: false,
            ..self.call.settings
        };
        let keys = key.unwrap_or_else(|_| Key::nothing()).into();
        Arc::new(self.call.part(keys, &settings))
    }

    pub(super) fn timeout(&self) -> Duration {
        self.call.settings.command_timeout
    }

    /// Reads the text of the mark, which may be a tombstone.
    pub(super) async fn read(&self) -> Result<Option<String>, StoreError> {
        self.engine
            .read_value(self.request(), self.read_purpose())
            .await
    }

    /// Reads the saved result of the key that the mark belongs to.
    pub(super) async fn result(&self) -> Result<Option<String>, StoreError> {
        self.engine
            .read_result(&self.call, self.read_purpose())
            .await
    }

    /// Deletes the saved result of the key that the mark belongs to, if the result still equals
    /// `seen`.
    pub(super) async fn delete_result(&self, seen: &str) -> Result<bool, StoreError> {
        let lock = key_only(self.key(), self.timeout());
        self.engine.delete_result(lock, seen).await
    }

    /// Reads the status of the key that the mark belongs to. Returns `None` if the store doesn't
    /// implement `Store::status`.
    pub(super) async fn key_status(&self) -> Result<Option<LockStatus>, StoreError> {
        self.engine
            .result_status(&self.call, self.read_purpose())
            .await
    }

    /// Returns a write that makes the mark expire with the key's result, or `None` if the mark can
    /// be deleted instead. `text` is the mark's current value. `result_end` is the earliest time at
    /// which the result can expire, if known.
    ///
    /// If the mark and the result are on different shards, or the deletion could reach a promoted
    /// replica, a failover could preserve the deletion but lose the result. In that case, the mark
    /// stays in place and expires just before the result.
    pub(super) async fn expiring_with_result(
        &self,
        text: &str,
        result_end: Option<Time>,
    ) -> Result<Option<Write>, StoreError> {
        let of_result = self.engine.capabilities(self.key());
        let of_mark = self.engine.capabilities(&mark_key(self.key()));
        if of_result.keeps_write_order(&of_mark) {
            return Ok(None);
        }

        let left = match result_end {
            Some(end) => Some(end.remaining()),
            None => self.key_status().await?.and_then(|it| it.result?.remaining),
        };

        // Leave a margin, because the write takes time to arrive and the two shards' clocks may run
        // at different speeds.
        let keep = left.map(|left| left.saturating_sub(self.timeout() + left / 1_000));
        Ok(keep
            .filter(|keep| *keep >= Options::MIN_KEEP)
            .map(|keep| Write::expiring(text, keep)))
    }

    /// Replaces the mark if its current value equals `old`.
    pub(super) async fn swap(
        &self,
        old: Option<&str>,
        new: &Write,
        purpose: Purpose<'_>,
    ) -> Result<Swap, StoreError> {
        let replacement = Replacement {
            old,
            new: &new.text,
            keep: new.keep,
        };
        let replacing = self
            .engine
            .replace_value(self.request(), replacement, None, purpose);
        let swap = replacing.await?;

        if let Some(old) = old.filter(|old| *old != new.text) {
            // Stop tracking the age of the old version. Whether this request or another replaced
            // it, that version is gone for good.
            self.engine.seen_marks.lock().remove(old);
        }

        Ok(swap)
    }

    /// Replaces an attempt's own mark with the write that `next` returns.
    ///
    /// Returns the new value. Returns `None` without changing anything if the mark now belongs to
    /// another attempt, or if `next` returns `None`.
    ///
    /// `stored` is the mark's expected value. `None` means that no mark is expected, usually
    /// because the store hasn't confirmed any write by this attempt. A wrong guess is harmless,
    /// because the failed swap returns the actual value.
    ///
    /// If the mark is missing, the store may have lost it, so this method writes it again unless
    /// the key has a result.
    pub(super) async fn replace_own(
        &self,
        mark: &OwnMark,
        stored: Option<String>,
        next: impl Fn() -> Option<Write>,
    ) -> Result<Option<String>, StoreError> {
        self.replace_if(|text| mark.is(text), stored, next).await
    }

    /// Replaces an attempt's own mark with a tombstone. `stored` is the mark's expected value, as
    /// in [`replace_own`](Self::replace_own).
    pub(super) async fn clear_own(
        &self,
        mark: &OwnMark,
        stored: Option<String>,
        tombstone: Tombstone,
    ) -> Result<(), StoreError> {
        let may_replace = |text: &str| tombstone.replaces(text, mark.is(text));
        let next = || Some(mark.cleared(tombstone));
        self.replace_if(may_replace, stored, next).await.map(drop)
    }

    pub(super) async fn replace_if(
        &self,
        may_replace: impl Fn(&str) -> bool,
        mut stored: Option<String>,
        next: impl Fn() -> Option<Write>,
    ) -> Result<Option<String>, StoreError> {
        for _ in 0..MAX_SWAPS {
            let is_replaceable = match &stored {
                Some(text) => may_replace(text),
                None => self.result().await?.is_none(),
            };
            if !is_replaceable {
                return Ok(None);
            }

            let Some(write) = next() else {
                return Ok(None);
            };
            let swap = self.swap(stored.as_deref(), &write, Purpose::Progress);
            match swap.await? {
                Swap::Done => return Ok(Some(write.text)),
                // Retry with the stored mark. It may still belong to this attempt, if an earlier
                // write succeeded but its reply was lost.
                Swap::Found(found) => stored = found,
            }
        }

        Err(key_is_busy())
    }

    /// Retries a change to a mark with backoff until it succeeds, fails permanently, or `until` has
    /// passed. Sends nothing during an outage. This may only be called on the watchdog's runtime.
    pub(super) async fn retry_until<T, F: Future<Output = Result<T, StoreError>>>(
        &self,
        until: Time,
        change: impl Fn() -> F,
    ) -> Result<T, StoreError> {
        self.engine
            .retry(self.request(), Retry::Background, until, change)
            .await
    }

    /// Determines the age of another attempt's mark.
    ///
    /// If that attempt no longer holds the lock, this also shortens the mark's horizon to one
    /// lease, because the attempt will either stop or rewrite its mark within that time. All later
    /// callers then measure from the write that shortened the horizon.
    pub(super) async fn date(
        &self,
        mark: StoredMark,
        purpose: Purpose<'_>,
    ) -> Result<DatedMark, StoreError> {
        let mut dated = self.read_age(mark).await?;

        // Only a PostgreSQL transaction can keep an attempt from extending its horizon.
        let may_be_outdated = self.call.schema.is_some() && !dated.mark.horizon.is_zero();
        if may_be_outdated
            && !dated.is_far()
            && self.of_outdated().read().await?.as_ref() == Some(&dated.mark.text)
        {
            dated.age = Duration::ZERO;
        }

        if !dated.is_far() {
            return Ok(dated);
        }
        let Some(write) = dated.mark.shortened() else {
            return Ok(dated);
        };

        // Don't shorten the horizon of an attempt that still holds the lock, because that attempt
        // may run until the horizon ends.
        if self.is_held_by(&dated.mark).await? {
            return Ok(dated);
        }

        let old = Some(dated.mark.text.as_str());
        let text = match self.swap(old, &write, purpose).await? {
            Swap::Done => Some(write.text),
            // The attempt itself or another caller wrote first, so use that newer horizon.
            Swap::Found(found) => found,
        };

        match text.and_then(StoredMark::parse) {
            Some(mark) => self.read_age(mark).await,
            None => Ok(dated),
        }
    }

    /// Returns whether the attempt that wrote `mark` holds the key's lock. This is possible even if
    /// the caller has a lease for the key, because the store may have lost the caller's lock.
    pub(super) async fn is_held_by(&self, mark: &StoredMark) -> Result<bool, StoreError> {
        let status = self.key_status().await?;
        Ok(status.is_some_and(|status| is_running(mark, &status)))
    }

    /// Reads a mark's age and expiry time.
    ///
    /// The age is the mark's `keep` minus its remaining time in the store. A store may round the
    /// remaining time up, or not report it at all. To make up for this, the age is never less than
    /// the time for which this lock manager has seen the mark unchanged.
    pub(super) async fn read_age(&self, mark: StoredMark) -> Result<DatedMark, StoreError> {
        let status = self
            .engine
            .value_status(self.request(), self.read_purpose());
        let saved = status.await?.and_then(|status| status.result);

        let remaining = saved.as_ref().and_then(|saved| saved.remaining);
        let age = mark.keep.saturating_sub(remaining.unwrap_or(Duration::MAX));
        Ok(DatedMark {
            age: age.max(self.seen_for(&mark)),
            expires: saved.and_then(|saved| saved.expires),
            is_dated_by_store: remaining.is_some(),
            mark,
        })
    }

    /// Returns the `Purpose` that admission control uses for this slot's reads.
    fn read_purpose(&self) -> Purpose<'static> {
        // If the read isn't for an idempotent call, it must be for an operator, because nothing
        // else accesses marks.
        if self.call.settings.idempotent.is_some() {
            Purpose::Progress
        } else {
            Purpose::Operator
        }
    }

    /// Returns the time since this lock manager first saw this exact version of the mark.
    fn seen_for(&self, mark: &StoredMark) -> Duration {
        let now = Time::now();
        let mut seen = self.engine.seen_marks.lock();
        if seen.len() >= MAX_SEEN_MARKS {
            // Dropping the entries only makes marks look younger, which is safe.
            seen.clear();
        }

        now.saturating_since(*seen.entry(mark.text.clone()).or_insert(now))
    }
}

/// Returns whether the attempt that wrote `mark` is still running and holds the lock, according to
/// `status`.
///
/// A matching token isn't enough, because a nested attempt shares its outer call's token. The outer
/// call still holds the lock after the attempt has ended, and can hand the token over to another
/// call.
pub(super) fn is_running(mark: &StoredMark, status: &LockStatus) -> bool {
    !mark.horizon.is_zero()
        && status
            .holders
            .iter()
            .any(|holder| holder.token.as_ref() == Some(&mark.token))
}
