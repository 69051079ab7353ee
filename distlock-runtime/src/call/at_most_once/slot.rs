//! The requests for one key's mark: read, compare-and-swap, and finding out its age.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use super::format::{OwnMark, StoredMark, Write, mark_key};
use crate::LockError;
use crate::base::clock::Time;
use crate::call::engine::Engine;
use crate::call::{Purpose, Retry, Swap};
use crate::request::{Request, key_only};
use crate::store::{LockStatus, Replacement, StoreError, key_is_busy};
use crate::types::key::Key;
use crate::types::options::{Options, Settings};

/// The limit on the compare-and-swaps of one change. Only few requests can race for a mark.
pub(super) const MAX_SWAPS: usize = 4;

/// The maximum size of `Engine::seen_marks`.
const MAX_SEEN_MARKS: usize = 10_000;

/// The place of one key's mark in the store.
#[derive(Debug)]
pub(super) struct MarkSlot {
    pub(super) engine: Arc<Engine>,
    /// The request whose first key has the mark.
    call: Arc<Request>,
    /// The request for the mark's own key. Most attempts never need it.
    request: OnceLock<Arc<Request>>,
}

/// A mark, with its times by the store's clock.
#[derive(Debug)]
pub(super) struct DatedMark {
    pub(super) mark: StoredMark,
    /// A lower bound for the time since the mark was written.
    age: Duration,
    pub(super) expires: Option<SystemTime>,
    /// Whether the store has reported the age. Otherwise it counts from this process's first read.
    pub(super) is_dated_by_store: bool,
}

impl DatedMark {
    /// Returns how long it takes until the attempt has certainly been over for `time`.
    pub(super) fn until_over_for(&self, time: Duration) -> Duration {
        self.mark
            .horizon
            .saturating_add(time)
            .saturating_sub(self.age)
    }

    /// Returns the error for a caller that this mark of `key` keeps from going on.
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

    /// Returns this slot for requests in the background. They have the lock manager's command
    /// timeout, because with the call's shorter one, a slow store would get them again and again.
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

    /// Returns the request for the mark's own key, which may be on another shard than the lock.
    pub(super) fn request(&self) -> &Arc<Request> {
        self.request.get_or_init(|| {
            let key = Key::of_own_record(mark_key(self.key()));
            debug_assert!(key.is_ok(), "a mark's key is within the limits");
            let settings = Settings {
                fencing_token: false,
                ..self.call.settings
            };
            let keys = key.unwrap_or_else(|_| Key::nothing()).into();
            Arc::new(self.call.part(keys, &settings))
        })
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

    /// Deletes the saved result of the key that the mark belongs to, if it is still `seen`.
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

    /// Returns the write that ends the mark `text` with the key's result, or `None` if the mark can
    /// be deleted. `result_end` is a time until which the store keeps that result, if one is known.
    ///
    /// On another shard than the result, a failover could keep the deletion and lose the result. So
    /// there the mark stays, and expires just before the result.
    pub(super) async fn expiring_with_result(
        &self,
        text: &str,
        result_end: Option<Time>,
    ) -> Result<Option<Write>, StoreError> {
        if self
            .engine
            .store
            .keeps_write_order(self.key(), &mark_key(self.key()))
        {
            return Ok(None);
        }

        let left = match result_end {
            Some(end) => Some(end.remaining()),
            None => self.key_status().await?.and_then(|it| it.result?.remaining),
        };

        // The write takes time to arrive, and the clocks of two shards may differ in speed.
        let keep = left.map(|left| left.saturating_sub(self.timeout() + left / 1_000));
        Ok(keep
            .filter(|keep| *keep >= Options::MIN_KEEP)
            .map(|keep| Write::expiring(text, keep)))
    }

    /// Replaces the mark if its text is `old`.
    pub(super) async fn swap(
        &self,
        old: Option<&str>,
        new: &Write,
        purpose: Purpose,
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
            // Whoever has replaced it, that text is gone for good.
            self.engine.seen_marks.lock().remove(old);
        }

        Ok(swap)
    }

    /// Replaces an attempt's own mark by the write that `next` returns. `stored` is the text that
    /// the mark is believed to have. Returns the new text, or `None` if the mark is another
    /// attempt's by now, or if `next` has returned `None`.
    ///
    /// A missing mark is written, too, unless the key has a result: the store may have lost it.
    pub(super) async fn replace_own(
        &self,
        mark: &OwnMark,
        mut stored: Option<String>,
        next: impl Fn() -> Option<Write>,
    ) -> Result<Option<String>, StoreError> {
        for _ in 0..MAX_SWAPS {
            let is_own = match &stored {
                Some(text) => mark.is(text),
                None => self.result().await?.is_none(),
            };
            if !is_own {
                return Ok(None);
            }

            let Some(write) = next() else {
                return Ok(None);
            };
            let swap = self.swap(stored.as_deref(), &write, Purpose::Progress);
            match swap.await? {
                Swap::Done => return Ok(Some(write.text)),
                // An earlier write of this attempt may have arrived without a reply, so another
                // text can still be this attempt's own.
                Swap::Found(found) => stored = found,
            }
        }

        Err(key_is_busy())
    }

    /// Retries a change of a mark with backoff, until it succeeds, fails for good, or `until` has
    /// passed. During an outage, it sends nothing. Only for the watchdog's runtime.
    pub(super) async fn retry_until<T, F: Future<Output = Result<T, StoreError>>>(
        &self,
        until: Time,
        change: impl Fn() -> F,
    ) -> Result<T, StoreError> {
        self.engine
            .retry(self.request(), Retry::Background, until, change)
            .await
    }

    /// Finds out the age of another attempt's mark. If its author no longer has the lock, also
    /// shortens its horizon to one lease: within that time, the author stops or writes the mark
    /// again. All later callers then count from this write.
    pub(super) async fn date(
        &self,
        mark: StoredMark,
        purpose: Purpose,
    ) -> Result<DatedMark, StoreError> {
        let dated = self.read_age(mark).await?;

        let is_far = dated
            .mark
            .lease
            .is_some_and(|lease| dated.until_over_for(Duration::ZERO) > lease);
        if !is_far {
            return Ok(dated);
        }
        let Some(write) = dated.mark.shortened() else {
            return Ok(dated);
        };

        // An author that holds the lock may run for its whole horizon.
        if self.is_held_by(&dated.mark).await? {
            return Ok(dated);
        }

        let old = Some(dated.mark.text.as_str());
        let text = match self.swap(old, &write, purpose).await? {
            Swap::Done => Some(write.text),
            // The author or another caller has written first, and the newer horizon counts.
            Swap::Found(found) => found,
        };

        match text.and_then(StoredMark::parse) {
            Some(mark) => self.read_age(mark).await,
            None => Ok(dated),
        }
    }

    /// Returns whether the author of a mark holds the key's lock. A caller can't conclude the
    /// opposite from its own lease, because the store may have lost that lock.
    pub(super) async fn is_held_by(&self, mark: &StoredMark) -> Result<bool, StoreError> {
        let status = self.key_status().await?;
        Ok(status.is_some_and(|status| is_running(mark, &status)))
    }

    /// Adds the age and the expiry to a mark.
    ///
    /// The age is the mark's `keep` minus its remaining time in the store. A store may round that
    /// time up, or not report it. So the age is at least the time for which this lock manager has
    /// seen the mark unchanged.
    async fn read_age(&self, mark: StoredMark) -> Result<DatedMark, StoreError> {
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

    /// Returns the purpose of this slot's reads.
    fn read_purpose(&self) -> Purpose {
        // Only the slot of an operator has no at-most-once call.
        if self.call.settings.at_most_once {
            Purpose::Progress
        } else {
            Purpose::Operator
        }
    }

    /// Returns the time since this lock manager first saw exactly this write of the mark.
    fn seen_for(&self, mark: &StoredMark) -> Duration {
        let now = Time::now();
        let mut seen = self.engine.seen_marks.lock();
        if seen.len() >= MAX_SEEN_MARKS {
            // Forgetting only makes marks seem younger, which is safe.
            seen.clear();
        }

        now.saturating_since(*seen.entry(mark.text.clone()).or_insert(now))
    }
}

/// Returns whether a mark's attempt is running under one of the holders in `status`. The token
/// alone doesn't tell: an outer call keeps it after the attempt, and hands it over.
pub(super) fn is_running(mark: &StoredMark, status: &LockStatus) -> bool {
    !mark.horizon.is_zero()
        && status
            .holders
            .iter()
            .any(|holder| holder.token.as_ref() == Some(&mark.token))
}
