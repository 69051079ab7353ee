//! The operator's API for at-most-once calls, which lists, resolves and clears in-doubt keys.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use serde_json::value::RawValue;

use super::format::{StoredMark, Write, cut, mark_key};
use super::slot::{DatedMark, MAX_SWAPS, MarkSlot, is_running};
use crate::base::clock::Time;
use crate::base::erased::sort_by;
use crate::call::engine::Engine;
use crate::call::saved::{SavedCall, to_json};
use crate::call::{Purpose, Retry, Swap};
use crate::lease::{Lease, save};
use crate::request::{CallResult, Identity, key_only};
use crate::store::{Cause, LockStatus, MARK_SUFFIX, StoreError, key_is_busy};
use crate::types::error::invalid;
use crate::types::key::Key;
use crate::types::options::Options;
use crate::{Doubt, LockError};

/// How many keys a listing checks concurrently.
const CONCURRENCY: usize = 32;

/// The maximum time that `forget_doubt` waits for an attempt's horizon to pass.
const MAX_FORGET_WAIT: Duration = Duration::from_secs(60);

/// The maximum time that `forget_doubt` and `recover` spend watching a mark whose age the store
/// doesn't report.
pub(super) const MAX_SETTLE_WAIT: Duration = Duration::from_mins(15);

/// How often `forget_doubt` reads the mark while it waits, in order to notice an attempt that is
/// still running.
const FORGET_PAUSE: Duration = Duration::from_millis(500);

/// What an operator wants to delete.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Forget<'a> {
    /// The key's result. A key that is in doubt stays in doubt.
    Result,
    /// Only this attempt's mark, and only after its `settle` has passed.
    Doubt(&'a Doubt),
    /// Only this attempt's mark, even if its `settle` hasn't passed.
    UnsettledDoubt(&'a Doubt),
}

impl Engine {
    /// Lists the in-doubt keys that start with `prefix`, oldest first.
    pub(crate) async fn doubts(
        &self,
        prefix: &str,
        timeout: Duration,
    ) -> Result<Vec<Doubt>, StoreError> {
        let marks = self
            .store
            .list_results(cut(prefix), MARK_SUFFIX, timeout)
            .map_ok(|page| stream::iter(page).map(Ok))
            .try_flatten();

        let found = marks.map_ok(|mark: String| async move { self.doubt_at(&mark, timeout).await });
        let found = found
            .try_buffer_unordered(CONCURRENCY)
            .try_filter_map(|doubt| std::future::ready(Ok(doubt)));
        let mut doubts: Vec<Doubt> = found.try_collect().await?;

        // Filter again, because the prefix that was sent to the store may have been truncated.
        doubts.retain(|doubt| doubt.key.starts_with(prefix));
        sort_by(&mut doubts, |a, b| {
            (a.since, &a.key).cmp(&(b.since, &b.key))
        });
        Ok(doubts)
    }

    /// Returns the `Doubt` for `key`, if the key is in doubt.
    pub(crate) async fn doubt(
        &self,
        key: &Key,
        timeout: Duration,
    ) -> Result<Option<Doubt>, StoreError> {
        self.doubt_at(&mark_key(key.as_str()), timeout).await
    }

    /// Returns the `Doubt` for the mark at `mark_key`. Returns `None` if the key has a result, if
    /// `LockManager::recover` found that the attempt had no effect, or if the attempt is still
    /// running and holds the lock.
    async fn doubt_at(
        &self,
        mark_key: &str,
        timeout: Duration,
    ) -> Result<Option<Doubt>, StoreError> {
        let mark = self.mark_at(mark_key, timeout).await?;
        let Some(mark) = mark.filter(|mark| !mark.is_checked) else {
            return Ok(None);
        };

        let key = mark
            .key
            .as_deref()
            .or(mark_key.strip_suffix(MARK_SUFFIX))
            .unwrap_or_default()
            .to_owned();
        let is_decided = match self.supported_status(&key, timeout).await? {
            Some(status) => status.result.is_some() || is_running(&mark, &status),
            None => self.read_without_permit(&key, timeout).await?.is_some(),
        };
        if is_decided {
            return Ok(None);
        }

        let status = self.supported_status(mark_key, timeout).await?;
        let expires = status.and_then(|status| status.result?.expires);

        // Read the mark again, because the attempt may have cleared it and released the lock since
        // the first read.
        let mark = self
            .mark_at(mark_key, timeout)
            .await?
            .filter(|again| again.token == mark.token && !again.is_checked);
        Ok(mark.map(|mark| mark.doubt(&key, expires)))
    }

    /// Returns the status of `key`, or `None` if the store doesn't implement `Store::status`. Such a
    /// store still needs a `Doubt`, because nothing else can clear a key that is in doubt.
    async fn supported_status(
        &self,
        key: &str,
        timeout: Duration,
    ) -> Result<Option<LockStatus>, StoreError> {
        match self.store.status(key_only(key, timeout)).await {
            Err(error) if error.is(Cause::NotImplemented) => Ok(None),
            status => status.map(Some),
        }
    }

    async fn mark_at(
        &self,
        mark_key: &str,
        timeout: Duration,
    ) -> Result<Option<StoredMark>, StoreError> {
        let text = self.read_without_permit(mark_key, timeout).await?;
        Ok(text.and_then(StoredMark::parse))
    }

    /// Returns whether `key` has a mark. A permanent error is treated as `false`, because it means
    /// that the store doesn't save results or that this user isn't allowed to read marks.
    pub(crate) async fn has_mark(&self, key: &Key) -> Result<bool, StoreError> {
        match self
            .mark_at(&mark_key(key.as_str()), self.defaults.command_timeout)
            .await
        {
            Err(error) if !error.is_transient() => Ok(false),
            mark => Ok(mark?.is_some()),
        }
    }

    /// Deletes `what` from a key that has a mark, and returns whether anything was deleted. `lease`
    /// is `None` if the caller couldn't acquire the key's lock.
    pub(crate) async fn forget_marked(
        self: Arc<Self>,
        key: &Key,
        what: Forget<'_>,
        lease: Option<&Lease>,
    ) -> Result<bool, LockError> {
        let request = self.request(
            key.clone().into(),
            &Options::new(),
            None,
            Identity::default(),
        )?;
        let slot = MarkSlot::of(self, request);

        match what {
            Forget::Result => forget_result(&slot, lease).await,
            Forget::Doubt(doubt) => clear_doubt(&slot, doubt, Settle::Required, lease).await,
            Forget::UnsettledDoubt(doubt) => {
                clear_doubt(&slot, doubt, Settle::Ignored, lease).await
            }
        }
    }

    /// Saves `result` for the key that `lease` holds, just as the attempt would have done, and
    /// deletes the mark.
    ///
    /// This can also correct a result that an operator saved earlier. Returns `false` if there is
    /// nothing to resolve or correct.
    pub(crate) async fn resolve(
        self: Arc<Self>,
        lease: &Lease,
        result: &impl Serialize,
    ) -> Result<bool, LockError> {
        let request = lease.request();
        let key = request.keys.given_first();
        let result =
            to_json(result, request.max_result_bytes).map_err(|why| invalid("result", why))?;
        ensure_outside_of_attempt(lease)?;

        let slot = MarkSlot::of(self.clone(), request.clone());
        let resolving = async {
            let Some(mark) = mark_to_resolve(&slot).await? else {
                return Ok(false);
            };
            save_resolved(&slot, lease, &mark, &result).await?;
            Ok(true)
        };

        resolving
            .await
            .map_err(|source| LockError::store(format!("resolve `{key}`"), source))
    }
}

/// Fails if an at-most-once call has asked an operator's method to save a result for its own key.
///
/// Holding the lock normally proves that no attempt is running, but the attempt's function and its
/// `recover` reenter that lock. Deleting the mark would cancel the function's attempt. After `recover`,
/// the call would write the mark again and start over.
pub(super) fn ensure_outside_of_attempt(lease: &Lease) -> Result<(), LockError> {
    let request = lease.request();
    let key = request.keys.given_first();
    if lease.has_running_attempt(key) {
        let holder = format!("{}, whose attempt is still running", request.owner);
        return Err(LockError::busy(key.as_str(), holder, lease.remaining()));
    }
    Ok(())
}

/// Deletes the key's result, and returns whether there was one. Fails if the key is in doubt.
///
/// Some stores retain an attempt's mark until its result expires. Such a mark is cleared along with
/// the result, because it would otherwise put finished work in doubt.
async fn forget_result(slot: &MarkSlot, lease: Option<&Lease>) -> Result<bool, LockError> {
    let failed = |source| not_forgotten(slot, source);

    for _ in 0..MAX_SWAPS {
        // Read the mark first. It is then older than the result that we find, so it can't belong to
        // an attempt that started after that result was gone.
        let mark = slot.read().await.map_err(failed)?;
        let mark = mark.and_then(StoredMark::parse);
        let Some(result) = slot.result().await.map_err(failed)? else {
            return reject_doubt(slot, mark).await.map(|()| false);
        };

        if let Some(mark) = &mark
            && !clear_mark(slot, mark, lease).await?
        {
            continue;
        }

        lease.map_or(Ok(()), Lease::ensure_held)?;
        slot.delete_result(&result).await.map_err(failed)?;
        return Ok(true);
    }

    Err(failed(key_is_busy()))
}

/// Fails if `mark`, whose key has no result, belongs to an attempt with an unknown outcome.
async fn reject_doubt(slot: &MarkSlot, mark: Option<StoredMark>) -> Result<(), LockError> {
    let Some(mark) = mark.filter(|mark| !mark.is_checked) else {
        return Ok(());
    };

    reject_running(slot, &mark).await?;
    let dated = slot.read_age(mark).await;
    let dated = dated.map_err(|source| not_forgotten(slot, source))?;
    Err(dated.in_doubt(slot.key(), None))
}

/// Whether an attempt's `settle` must have passed before its mark is cleared.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Settle {
    Required,
    Ignored,
}

/// Clears the mark of the attempt that `doubt` describes, once that attempt has stopped. Returns
/// `false` if the attempt no longer puts the key in doubt.
async fn clear_doubt(
    slot: &MarkSlot,
    doubt: &Doubt,
    settle: Settle,
    lease: Option<&Lease>,
) -> Result<bool, LockError> {
    let failed = |source| not_forgotten(slot, source);
    if slot.result().await.map_err(failed)?.is_some() {
        return Ok(false);
    }

    // The mark's text in the previous iteration, which lets us detect a rewrite.
    let mut watched = None;
    loop {
        let mark = slot.read().await.map_err(failed)?;
        let mark = mark.and_then(StoredMark::parse);
        let Some(mut mark) = mark.filter(|mark| mark.is_of(doubt)) else {
            return Ok(false);
        };

        // If the mark is unreadable and we hold the key's lock, waiting wouldn't reveal anything.
        let is_over = mark.is_unreadable() && lease.is_some();
        if !is_over {
            reject_running(slot, &mark).await?;
            let dated = slot.date(mark, Purpose::Operator).await.map_err(failed)?;
            let left = time_to_wait(slot.key(), &dated, settle, watched.as_deref())?;
            mark = dated.mark;

            if !left.is_zero() {
                watched = Some(mark.text);
                let until = Time::after(left.min(FORGET_PAUSE));
                slot.engine.until_or_closed(until, pending::<()>()).await?;
                continue;
            }
        }

        if clear_mark(slot, &mark, lease).await? {
            return Ok(true);
        }
        watched = Some(mark.text);
    }
}

/// Fails if the attempt that wrote `mark` still holds the key's lock.
async fn reject_running(slot: &MarkSlot, mark: &StoredMark) -> Result<(), LockError> {
    let is_held = slot.is_held_by(mark).await;
    if is_held.map_err(|source| not_forgotten(slot, source))? {
        let remaining = mark.lease.unwrap_or(mark.horizon);
        return Err(may_still_run(slot.key(), mark, remaining));
    }
    Ok(())
}

/// Replaces `mark` with a tombstone. Returns `false` if the mark has changed since it was read.
async fn clear_mark(
    slot: &MarkSlot,
    mark: &StoredMark,
    lease: Option<&Lease>,
) -> Result<bool, LockError> {
    lease.map_or(Ok(()), Lease::ensure_held)?;
    let old = Some(mark.text.as_str());
    let mut swap = slot.swap(old, &Write::cleared(), Purpose::Operator).await;

    // If we couldn't acquire the lock either, the store might be too full to accept a tombstone.
    // Fall back to deleting the mark.
    if swap.is_err() && lease.is_none() {
        swap = slot.swap(old, &Write::deleted(), Purpose::Operator).await;
    }
    Ok(swap.map_err(|source| not_forgotten(slot, source))? == Swap::Done)
}

fn not_forgotten(slot: &MarkSlot, source: StoreError) -> LockError {
    LockError::store(format!("forget `{}`", slot.key()), source)
}

/// Saves `result` just as the attempt that wrote `mark` would have done, and then deletes the mark
/// or sets it to expire. `lease` must hold the key.
pub(super) async fn save_resolved(
    slot: &MarkSlot,
    lease: &Lease,
    mark: &StoredMark,
    result: &RawValue,
) -> Result<(), StoreError> {
    let key = lease.request().keys.given_first();
    let record = SavedCall::parse(&mark.text).map_err(|_| {
        StoreError::permanent(
            "failed to parse the key's mark (the record that an attempt has started)",
        )
    })?;
    let keep = mark.idempotent.clamp(Options::MIN_KEEP, Options::MAX_KEEP);
    let saved = CallResult::new(key.clone(), record.resolved(result, keep), keep, None);

    let result_end = Time::after(keep);
    let saving = lease.root_of(key).acquisition().saving(Some(saved));
    let is_saved = with_retries(slot, || {
        save(&*slot.engine.store, &saving, None, slot.timeout())
    });
    if !is_saved.await? {
        return Err(StoreError::transient(
            "the lock was lost before the result was saved",
        ));
    }

    with_retries(slot, || end_mark(slot, mark, result_end)).await
}

/// Sends a request, and retries it after transient errors such as timeouts.
///
/// Giving up could leave the mark behind. A key that has a result is no longer listed as in doubt,
/// so nobody would come back to remove the mark.
async fn with_retries<T, F: Future<Output = Result<T, StoreError>>>(
    slot: &MarkSlot,
    send: impl Fn() -> F,
) -> Result<T, StoreError> {
    let until = Time::after(2 * slot.timeout());
    let engine = &slot.engine;
    engine
        .retry(slot.request(), Retry::Foreground, until, send)
        .await
}

/// Deletes `mark`, or sets it to expire with the key's result, which the store holds until
/// `result_end`.
async fn end_mark(slot: &MarkSlot, mark: &StoredMark, result_end: Time) -> Result<(), StoreError> {
    let mut stored = mark.text.clone();

    for _ in 0..MAX_SWAPS {
        let expiring = slot.expiring_with_result(&stored, Some(result_end));
        let write = expiring.await?.unwrap_or_else(Write::deleted);
        match slot.swap(Some(&stored), &write, Purpose::Operator).await? {
            // A late request may have shortened the mark's horizon since it was read.
            Swap::Found(Some(text)) if mark.is_rewritten_as(&text) => stored = text,
            Swap::Found(_) | Swap::Done => return Ok(()),
        }
    }

    Err(key_is_busy())
}

/// Returns how long to wait to be certain that a mark's attempt is over. `watched` is the
/// mark's value from the previous read.
///
/// # Errors
///
/// Returns an error if the attempt is still running, if the wait would be too long, or if the
/// attempt's `settle` is required to have passed and it hasn't.
fn time_to_wait(
    key: &str,
    dated: &DatedMark,
    rule: Settle,
    watched: Option<&str>,
) -> Result<Duration, LockError> {
    let mark = &dated.mark;
    let mut left = dated.until_over_for(Duration::ZERO);
    let mut max_wait = MAX_FORGET_WAIT;

    let settle = mark.settle.unwrap_or_default();
    let until_settled = dated.until_over_for(settle);
    if rule == Settle::Required && !settle.is_zero() && !until_settled.is_zero() {
        // If the store doesn't report the mark's age, the age is measured from when this process
        // first read the mark, so we may have to wait for the whole of `settle`. Only do so if the
        // wall clock says that `settle` has already passed. Otherwise, the operator looked for the
        // effect too early to rule it out.
        let by_wall_clock = if dated.is_dated_by_store {
            None
        } else {
            Some(mark.until_settled(dated.expires))
        };
        if by_wall_clock != Some(Duration::ZERO) || until_settled > MAX_SETTLE_WAIT {
            let retry_after = by_wall_clock.filter(|time| !time.is_zero());
            return Err(dated.in_doubt(key, retry_after.or(Some(until_settled))));
        }
        (left, max_wait) = (until_settled, MAX_SETTLE_WAIT);
    }

    // Fail if the mark has changed, even if it now says that the attempt has ended. The attempt may
    // have just had an effect that the operator doesn't know about.
    if left > max_wait || watched.is_some_and(|watched| watched != mark.text) {
        return Err(may_still_run(key, mark, left));
    }
    Ok(left)
}

/// Returns the error for a mark whose attempt may keep running for up to `remaining`.
pub(super) fn may_still_run(key: &str, mark: &StoredMark, remaining: Duration) -> LockError {
    let holder = format!("{}, whose attempt may still be running", mark.owner);
    LockError::busy(key, holder, remaining)
}

/// Returns the mark of the attempt that `resolve` should save a result for, if there is one. This
/// includes an attempt for which `LockManager::recover` found no effect.
///
/// If an operator has already resolved the key, this deletes the operator's result and puts the key
/// back in doubt. A result that the function saved is never replaced.
async fn mark_to_resolve(slot: &MarkSlot) -> Result<Option<StoredMark>, StoreError> {
    let stored = slot.read().await?;
    let mut mark = stored.clone().and_then(StoredMark::parse);

    let Some(result) = slot.result().await? else {
        return Ok(mark);
    };
    let Some(saved) = SavedCall::parse(&result)
        .ok()
        .filter(|saved| saved.get("resolved") == Ok(Some(true)))
    else {
        return Ok(None);
    };

    // Write a mark before deleting the result. Otherwise, a crash after the deletion would let the
    // work run again.
    if mark.is_none() {
        let keep = saved
            .get("keep")
            .ok()
            .flatten()
            .map_or(Options::MAX_KEEP, Duration::from_millis);
        let write = Write::reopened(&saved, keep.clamp(Options::MIN_KEEP, Options::MAX_KEEP));
        let swap = slot.swap(stored.as_deref(), &write, Purpose::Operator);
        if swap.await? != Swap::Done {
            return Err(key_is_busy());
        }
        mark = StoredMark::parse(write.text);
    }

    slot.delete_result(&result).await?;
    Ok(mark)
}
