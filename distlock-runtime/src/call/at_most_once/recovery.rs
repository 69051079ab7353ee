//! Implements `LockManager::recover`, which recovers one in-doubt key outside of a call. The locked
//! function never runs here.
//!
//! 1. [`PendingRecovery::begin`] reads the attempt's mark while holding the key's lock, and
//!    measures how much of `settle` is left.
//! 2. The application looks for the attempt's effect.
//! 3. If the application finds the effect, [`PendingRecovery::found`] saves the result. Otherwise,
//!    [`PendingRecovery::found_nothing`] records in the mark that there was no effect
//!    (`is_checked`), but only if `settle` had already passed in step 1.
//!
//! The mark isn't cleared, because the application derived the lookup's parameters from the key and
//! may have searched for the wrong thing. Only a retry of the call has the real parameters.
//!
//! The futures for store requests are boxed as `dyn Future`. Otherwise, their deeply nested types
//! would exceed the compiler's recursion limit when it checks a job for `Send`.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

use super::format::StoredMark;
use super::operator::{MAX_SETTLE_WAIT, ensure_outside_of_attempt, may_still_run, save_resolved};
use super::slot::{DatedMark, MarkSlot};
use super::state::Lookup;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::call::engine::Engine;
use crate::call::saved::to_json;
use crate::call::{Purpose, Swap};
use crate::store::StoreError;
use crate::types::error::invalid;
use crate::types::options::Options;
use crate::{Doubt, Lease, LockError, Recovery};

/// An in-doubt key that has been locked, so that the application's lookup can start.
pub(crate) struct PendingRecovery {
    lease: Lease,
    slot: MarkSlot,
    mark: StoredMark,
    lookup: Lookup,
    /// When the lookup began.
    at: Time,
}

impl PendingRecovery {
    /// Prepares the lookup for `doubt`, whose key must be held by `lease`. Returns `None` if the
    /// attempt that `doubt` describes no longer puts the key in doubt.
    pub(crate) async fn begin(
        engine: Arc<Engine>,
        lease: Lease,
        doubt: &Doubt,
    ) -> Result<Option<PendingRecovery>, LockError> {
        let slot = MarkSlot::of(engine, lease.request().clone());
        let Some(mut dated) = mark_of(&slot, doubt).await? else {
            return Ok(None);
        };
        ensure_outside_of_attempt(&lease)?;

        // If the store doesn't report the mark's age, this process has to see the mark unchanged
        // for the whole of `settle` to know that it is old enough. That wait is only worthwhile if
        // the wall clock suggests that `settle` has already passed.
        let left = dated.until_over_for(settle(&dated.mark));
        let seems_settled = dated.mark.until_settled(dated.expires).is_zero();
        if !dated.is_dated_by_store && seems_settled && left <= MAX_SETTLE_WAIT {
            let watching = slot
                .engine
                .until_or_closed(Time::after(left), pending::<()>());
            watching.await?;
            let Some(watched) = mark_of(&slot, doubt).await? else {
                return Ok(None);
            };
            dated = watched;
        }

        lease.ensure_held()?;
        lease.set_doubt(dated.mark.doubt(&doubt.key, dated.expires));
        Ok(Some(PendingRecovery {
            lookup: Lookup::begin(&dated, settle(&dated.mark)),
            at: Time::now(),
            mark: dated.mark,
            lease,
            slot,
        }))
    }

    /// Saves the result that the lookup found.
    pub(crate) async fn found<T: Serialize>(self, result: T) -> Result<Recovery<T>, LockError> {
        let max_bytes = self.lease.request().max_result_bytes;
        let json = to_json(&result, max_bytes).map_err(|why| invalid("result", why))?;
        boxed(save_resolved(&self.slot, &self.lease, &self.mark, &json))
            .await
            .map_err(|source| failed(&self.slot, source))?;

        let text = "the key was in doubt, but `recover` found the result";
        self.lease.reporter().doubt("recovered", text);
        Ok(Recovery::Found(result))
    }

    /// Handles a lookup that found no effect. If the lookup started after `settle` had passed, any
    /// effect would have been visible, so the key is no longer in doubt.
    pub(crate) async fn found_nothing<T>(self) -> Result<Recovery<T>, LockError> {
        let Some(old) = self.lookup.found_nothing() else {
            let retry_after = self
                .at
                .saturating_add(self.lookup.settle_left())
                .remaining();
            return Ok(Recovery::TooEarly { retry_after });
        };

        // An attempt that is still running without its lock may have rewritten the mark during the
        // lookup. In that case, the compare-and-swap fails.
        self.lease.ensure_held()?;
        let checked = self.mark.checked();
        let swap = self.slot.swap(old.text(), &checked, Purpose::Operator);
        match boxed(swap).await {
            Ok(Swap::Done) => {
                let text = "`LockManager::recover` found no result after the `settle` time, so \
                            the key is no longer in doubt; if the function has its own `recover`, \
                            a retry will still call it first";
                self.lease.reporter().doubt("not_done", text);
                Ok(Recovery::NotDone)
            }
            Ok(Swap::Found(_)) => Ok(Recovery::Changed),
            Err(source) => Err(failed(&self.slot, source)),
        }
    }
}

/// Reads the mark for `doubt` together with its age. Returns `None` if the key has a result, has no
/// mark, or has another attempt's mark.
async fn mark_of(slot: &MarkSlot, doubt: &Doubt) -> Result<Option<DatedMark>, LockError> {
    let failed = |source| failed(slot, source);
    if slot.result().await.map_err(failed)?.is_some() {
        return Ok(None);
    }

    let text = slot.read().await.map_err(failed)?;
    let mark = text.and_then(StoredMark::parse);
    let Some(mark) = mark.filter(|mark| mark.is_of(doubt)) else {
        return Ok(None);
    };

    // The attempt may hold the lock even though we have a lease: the store may have lost our lock,
    // or the caller may be the attempt itself.
    if slot.is_held_by(&mark).await.map_err(failed)? {
        let remaining = mark.lease.unwrap_or(mark.horizon);
        return Err(may_still_run(slot.key(), &mark, remaining));
    }

    // `date` may return a newer mark, so check again that the mark matches `doubt`.
    let dated = slot.date(mark, Purpose::Operator).await.map_err(failed)?;
    Ok(dated.mark.is_of(doubt).then_some(dated))
}

/// Returns how long the effect of a mark's attempt can take to become visible. If the call had no
/// `settle`, that time is unknown, so this assumes the largest value that a call can set.
fn settle(mark: &StoredMark) -> Duration {
    mark.settle.unwrap_or(Options::MAX_WAIT)
}

fn failed(slot: &MarkSlot, source: StoreError) -> LockError {
    LockError::store(format!("recover `{}`", slot.key()), source)
}
