//! Applies the rules of `recover` to one doubt, outside of a call. No function can run here.
//!
//! 1. [`PendingRecovery::begin`] finds the doubt's mark under the key's lock, and measures how much
//!    of `settle` is left.
//! 2. The application looks for the attempt's effect.
//! 3. [`PendingRecovery::found`] saves its result. [`PendingRecovery::found_nothing`] records
//!    the mark as checked, but only if nothing of `settle` was left in step 1.
//!
//! The mark isn't cleared, because the application has taken the look-up's parameters from the key,
//! and may have searched for the wrong thing. Only a retry has the true parameters.
//!
//! The futures of the store's requests are boxed as `dyn Future`. Inside a job, their nested types
//! would take the compiler past its recursion limit when it checks `Send`.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

use super::format::StoredMark;
use super::operator::{MAX_SETTLE_WAIT, may_still_run, save_resolved};
use super::slot::{DatedMark, MarkSlot};
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::call::engine::Engine;
use crate::call::saved::to_json;
use crate::call::{Purpose, Swap};
use crate::store::StoreError;
use crate::types::error::invalid;
use crate::types::options::Options;
use crate::{Doubt, Lease, LockError, Recovery};

/// A doubt whose key is locked, and whose look-up may begin.
pub(crate) struct PendingRecovery {
    lease: Lease,
    slot: MarkSlot,
    mark: StoredMark,
    /// The rest of `settle` before the look-up began.
    left: Duration,
    /// When `left` was measured.
    at: Time,
}

impl PendingRecovery {
    /// Prepares the look-up for `doubt`, whose key `lease` holds. Returns `None` if the key is no
    /// longer in doubt about that attempt.
    pub(crate) async fn begin(
        engine: Arc<Engine>,
        lease: Lease,
        doubt: &Doubt,
    ) -> Result<Option<PendingRecovery>, LockError> {
        let slot = MarkSlot::of(engine, lease.request().clone());
        let Some(mut dated) = mark_of(&slot, doubt).await? else {
            return Ok(None);
        };

        // Without an age from the store, a process has to watch the mark for `settle` itself. The
        // wall clock only tells whether that wait is worth it.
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
            left: dated.until_over_for(settle(&dated.mark)),
            at: Time::now(),
            mark: dated.mark,
            lease,
            slot,
        }))
    }

    /// Saves the result that the look-up has found.
    pub(crate) async fn found<T: Serialize>(self, result: T) -> Result<Recovery<T>, LockError> {
        let max_bytes = self.lease.request().max_result_bytes;
        let json = to_json(&result, max_bytes).map_err(|why| invalid("result", why))?;
        boxed(save_resolved(&self.slot, &self.lease, &self.mark, &json))
            .await
            .map_err(|source| failed(&self.slot, source))?;

        let text = "the key was in doubt, and `recover` has found the result";
        self.lease.reporter().doubt("recovered", text);
        Ok(Recovery::Found(result))
    }

    /// Ends the doubt if the look-up, which has found nothing, began after `settle`.
    pub(crate) async fn found_nothing<T>(self) -> Result<Recovery<T>, LockError> {
        if !self.left.is_zero() {
            let retry_after = self.at.saturating_add(self.left).remaining();
            return Ok(Recovery::TooEarly { retry_after });
        }

        // An attempt that runs on without its lock may have written the mark during the look-up.
        // The compare-and-swap then fails.
        self.lease.ensure_held()?;
        let (old, checked) = (Some(self.mark.text.as_str()), self.mark.checked());
        let swap = self.slot.swap(old, &checked, Purpose::Operator);
        match boxed(swap).await {
            Ok(Swap::Done) => {
                let text = "`LockManager::recover` has found nothing after `settle`, so the key is \
                            no longer in doubt; a retry still asks its own `recover`, if it has one";
                self.lease.reporter().doubt("not_done", text);
                Ok(Recovery::NotDone)
            }
            Ok(Swap::Found(_)) => Ok(Recovery::Changed),
            Err(source) => Err(failed(&self.slot, source)),
        }
    }
}

/// Reads the mark of `doubt` with its age. Returns `None` if the key has a result, no mark, or that
/// of another attempt.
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

    // The store may have lost our lock, or the caller may be the attempt itself.
    if slot.is_held_by(&mark).await.map_err(failed)? {
        let remaining = mark.lease.unwrap_or(mark.horizon);
        return Err(may_still_run(slot.key(), &mark, remaining));
    }

    // Dating a mark may find a newer one.
    let dated = slot.date(mark, Purpose::Operator).await.map_err(failed)?;
    Ok(dated.mark.is_of(doubt).then_some(dated))
}

/// Returns how long the effect of a mark's attempt can take to appear. If its call had no `settle`,
/// nobody has said that, so the longest time that a call can set is assumed.
fn settle(mark: &StoredMark) -> Duration {
    mark.settle.unwrap_or(Options::MAX_WAIT)
}

fn failed(slot: &MarkSlot, source: StoreError) -> LockError {
    LockError::store(format!("recover `{}`", slot.key()), source)
}
