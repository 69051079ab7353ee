//! The place of a key's mark in the store: create, read, and compare-and-swap, built from what
//! every store with results can do.
//!
//! A store saves a result only for the holder of the key's lock. So a swap acquires the lock of the
//! mark's key, reads the mark, and saves the new text with the release. A request of a swap that
//! arrives late finds that lock gone, and changes nothing.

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

/// For how long a cleared mark is kept. Meanwhile the store refuses a [`Slot::create`] that was
/// still on its way.
const CLEARED_KEEP: Duration = Duration::from_secs(60);

const NOT_REPLACED: &str =
    "`Store::release` didn't save the mark in place of the key's earlier result";

/// How many marks a lock manager remembers to have seen.
const MAX_SEEN_MARKS: usize = 10_000;

pub(super) struct Slot {
    pub(super) engine: Arc<Engine>,
    /// The request for the lock of the mark's key.
    pub(super) request: Arc<Request>,
    /// Keeps a refresh and the end of one attempt from refusing each other.
    turn: tokio::sync::Mutex<()>,
}

impl Slot {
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
        // A store may take the lock for this.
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

    /// Replaces the mark by the text that `change` returns for it, if any.
    ///
    /// Each request takes at most `timeout`.
    pub(super) async fn swap(
        &self,
        timeout: Duration,
        keep: Duration,
        change: impl FnOnce(Option<&str>) -> Option<String>,
    ) -> Result<(), StoreError> {
        let store = &*self.engine.store;
        // After this time, the lock in the store decides.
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
        // A store of the application may keep the first result of a key, and still answer that it
        // has saved.
        if old.is_some() && !is_repeated && store.result(self.lookup(timeout)).await? == old {
            return Err(StoreError::permanent(NOT_REPLACED));
        }
        Ok(())
    }

    /// Returns a lower bound for the time since a mark was written.
    ///
    /// The rest of the mark's time in the store tells that. A store may round it up, or not tell
    /// it. Then the time counts for which this lock manager has seen the mark unchanged.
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

    fn seen_for(&self, mark: &StoredMark) -> Duration {
        let now = Time::now();
        let mut seen = self.engine.seen_marks.lock();
        if seen.len() >= MAX_SEEN_MARKS {
            seen.clear();
        }
        now.saturating_since(*seen.entry(mark.text.clone()).or_insert(now))
    }

    fn lookup(&self, timeout: Duration) -> Lock<'_> {
        self.request.lock(self.request.keys.first(), "", timeout)
    }

    /// The lock of the mark's key. If this is dropped before it is known to be free, the watchdog
    /// releases it.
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
