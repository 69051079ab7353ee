//! Create, read and compare-and-swap for a key's mark, built from the operations that every store
//! with results has.
//!
//! A store saves a result only for the holder of the key's lock. So a swap has three steps:
//!
//! 1. Acquire the lock of the mark's key.
//! 2. Read the mark, which is that key's saved result.
//! 3. Release the lock, and save the new text in the same request.
//!
//! If the request of step 3 arrives late, it finds the lock gone, and changes nothing.
//!
//! [`Slot::create`] needs no lock. It is a *late* save (`Save::late`), which a store accepts only
//! while the key has neither a holder nor a result. So it can't come between the steps of a swap.

use std::sync::Arc;
use std::time::Duration;

use super::format::{CLEARED, StoredMark, mark_key};
use crate::call::claim::Claim;
use crate::call::engine::Engine;
use crate::clock::Time;
use crate::lease::{release, save};
use crate::options::Settings;
use crate::request::{Acquisition, CallResult, Request};
use crate::store::{Acquired, Cause, Lock, StoreError};

/// How long a cleared mark is kept. Meanwhile, the store refuses a [`Slot::create`] that was still
/// in flight. One that arrives even later causes a false doubt, but no repeat.
const CLEARED_KEEP: Duration = Duration::from_secs(60);

const NOT_REPLACED: &str =
    "`Store::release` didn't save the mark in place of the key's earlier result";

/// The maximum size of `Engine::seen_marks`.
const MAX_SEEN_MARKS: usize = 10_000;

/// The place of one key's mark in the store.
pub(super) struct Slot {
    pub(super) engine: Arc<Engine>,
    /// The request for the lock of the mark's key.
    pub(super) request: Arc<Request>,
    /// Serializes the swaps of one attempt, so that a refresh and the final write don't refuse each
    /// other.
    turn: tokio::sync::Mutex<()>,
}

impl Slot {
    /// Returns the slot for the result key of `call`.
    pub(super) fn of(engine: Arc<Engine>, call: &Request) -> Slot {
        let key = mark_key(call.keys.given_first().as_str());
        let settings = Settings {
            fencing_token: false,
            ..call.settings
        };
        Slot {
            engine,
            request: Arc::new(call.part(key.into(), &settings)),
            turn: tokio::sync::Mutex::default(),
        }
    }

    pub(super) fn timeout(&self) -> Duration {
        self.request.settings.command_timeout
    }

    /// Saves a mark in one request if the key has none, not even a cleared one. Returns whether it
    /// did.
    pub(super) async fn create(&self, text: String, keep: Duration) -> Result<bool, StoreError> {
        // A store may take the lock to do this save. After an error, the claim releases it.
        let mut claim = self.claim();
        let is_created = save(
            &*self.engine.store,
            &claim.acquisition.saving(Some(self.result(text, keep))),
            None,
        )
        .await?;
        claim.is_unsettled = false;
        Ok(is_created)
    }

    pub(super) async fn read(&self) -> Result<Option<StoredMark>, StoreError> {
        Ok(self
            .engine
            .store
            .result(self.lookup(self.timeout()))
            .await?
            .and_then(StoredMark::parse))
    }

    /// Replaces the mark by the text that `change` returns for the stored one. `None` leaves it as
    /// it is.
    ///
    /// Each request takes at most `timeout`.
    pub(super) async fn swap(
        &self,
        timeout: Duration,
        keep: Duration,
        change: impl FnOnce(Option<&str>) -> Option<String>,
    ) -> Result<(), StoreError> {
        let store = &*self.engine.store;
        // After a timeout, go on without the mutex. The lock in the store still keeps swaps apart.
        let _turn = self
            .engine
            .until(Time::after(timeout), self.turn.lock())
            .await;
        let mut claim = self.claim();
        claim.acquisition.note_time();
        let acquired = store.acquire(&claim.acquisition.locks(timeout)).await?;
        if let Acquired::Refused(refusal) = acquired {
            claim.is_unsettled = refusal.unsettled;
            return Err(StoreError::transient(
                "another request is changing the mark",
            ));
        }
        let old = store.result(self.lookup(timeout)).await?;
        let new = change(old.as_deref());
        let is_repeated = old == new;
        let keep = if new.as_deref() == Some(CLEARED) {
            CLEARED_KEEP
        } else {
            keep
        };
        let saving = claim
            .acquisition
            .saving(new.map(|text| self.result(text, keep)));
        let released = release(store, &saving, timeout).await?.released;
        claim.is_unsettled = !released.settled;
        drop(claim);
        if saving.result().is_none() {
            return Ok(());
        }
        // The mark is saved only if the lock was still held.
        if !released.held {
            return Err(StoreError::transient(NOT_REPLACED));
        }
        // Verify the write: a custom store may keep the first result of a key, and still reply that
        // it has saved the new one.
        if old.is_some() && !is_repeated && store.result(self.lookup(timeout)).await? == old {
            return Err(StoreError::permanent(NOT_REPLACED));
        }
        Ok(())
    }

    /// Returns a lower bound for the time since a mark was written.
    ///
    /// The age is the mark's `keep` minus its remaining time in the store. A store may round that
    /// time up, or not report it. So the result is at least the time for which this lock manager
    /// has seen the mark unchanged.
    pub(super) async fn age(&self, mark: &StoredMark) -> Result<Duration, StoreError> {
        let rest = match self.engine.store.status(self.lookup(self.timeout())).await {
            Ok(status) => status.result.and_then(|result| result.remaining),
            Err(error) if error.is(Cause::NotImplemented) => None,
            Err(error) => return Err(error),
        };
        Ok(mark
            .keep
            .saturating_sub(rest.unwrap_or(Duration::MAX))
            .max(self.seen_for(mark)))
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

    /// Describes the mark's key to the store, for a read.
    fn lookup(&self, timeout: Duration) -> Lock<'_> {
        self.request.lock(self.request.keys.first(), "", timeout)
    }

    /// Returns a claim for the lock of the mark's key. If it is dropped before the lock is known to
    /// be free, the watchdog releases the lock.
    fn claim(&self) -> Claim {
        Claim {
            engine: self.engine.clone(),
            acquisition: Acquisition::new(self.request.clone()),
            is_unsettled: true,
        }
    }

    fn result(&self, text: String, keep: Duration) -> Arc<CallResult> {
        CallResult::new(self.request.keys.first().clone(), text, keep)
    }
}
