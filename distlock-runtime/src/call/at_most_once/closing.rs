//! The end of an at-most-once attempt, and the last write of its mark.
//!
//! | The attempt | Its mark | When |
//! |---|---|---|
//! | had no effect | is cleared | before the release, so that the next caller doesn't find the key in doubt |
//! | ended without a result | records the end time, from which `settle` is measured | before the release |
//! | has a result | is deleted, or expires with the result | together with the save, or after the save but before the call returns |
//!
//! The outcome of a save reaches this file along the path `LockGuard` → `save_task::run` →
//! `CallResult::settle` → `Mark::close_after_save`. The task is only involved if the watchdog
//! saves the result. If the guard's own release saves it, as is usual, the guard calls `settle`
//! directly.
//!
//! If a write that has to precede the release fails, the lock can stay held for up to another
//! `ttl`.
//!
//! # Marks that are left behind
//!
//! If a successful call leaves its mark behind, the key is wrongly in doubt once the result
//! expires. This can happen when:
//!
//! - The process saves the result, and then crashes or exits while the store is down.
//! - `resolve` or `LockManager::recover` saves the result, but fails or is cancelled before it
//!   deletes the mark.
//! - The request that creates the mark times out, but reaches the store after the result has been
//!   saved. This also applies to the temporary mark that `resolve` writes to correct a result.
//! - The application's transaction saves the result but can't delete the mark, and the process
//!   exits just after the commit.
//!
//! A transaction can't delete the mark if it is `SERIALIZABLE`, took its snapshot before the mark
//! was written, or saves the result with `save_parameter`. The mark is then deleted after the
//! commit. `shutdown` waits for this deletion only if the locked function itself commits.

use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use super::attempt::MarkedAttempt;
use super::format::{Write, mark_key};
use super::slot::{MAX_SWAPS, MarkSlot};
use super::state::{Deletion, LastWrite, SaveEnd};
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::base::sync::when;
use crate::call::values::MAX_BACKGROUND_PAUSE;
use crate::call::{Purpose, Swap, finishers, saved};
use crate::request::{Fate, Mark, ResultMark};
use crate::store::{Boxed, MarkChange, Reply, StoreError, is_cleared_mark, key_is_busy};
use crate::types::key::Key;
use crate::{LostReason, events};

/// How long an attempt waits for the commit of the transaction that saves its result.
const MAX_COMMIT_TIME: Duration = Duration::from_secs(600);

impl MarkedAttempt {
    /// Records that the call has returned a result. The code that saves the result uses the
    /// returned `ResultMark` to clean up the mark.
    pub(crate) fn returned_result(self: &Arc<Self>) -> ResultMark {
        let result_end = Time::after(self.result_retention());
        let report = self.state().returned_result(Some(result_end));
        self.log(report);

        let carries_marks = self.slot.engine.capabilities(self.slot.key()).carries_marks;
        let deletion = carries_marks.then(|| self.known_deletion()).flatten();
        let deletion = deletion.map(|new| self.deletion.get_or_init(|| Arc::new(new)).clone());

        ResultMark {
            attempt: self.clone(),
            deletion,
        }
    }

    /// Returns how long the store retains the call's result.
    fn result_retention(&self) -> Duration {
        let keep = self.lease.settings().idempotent;
        debug_assert!(keep.is_some(), "only an idempotent call begins an attempt");
        keep.unwrap_or_default()
    }

    /// Returns a request to delete the mark, if the deletion can be sent together with the result.
    fn known_deletion(&self) -> Option<MarkChange> {
        let text = self.state().deletable_text()?;
        let key = mark_key(self.slot.key());
        Some(MarkChange::new(key, text, Duration::ZERO))
    }

    /// Records that the call returned after saving its result in one of the application's
    /// transactions. The transaction may still be open, so a background task waits for it to finish
    /// before closing the mark.
    ///
    /// A commit usually deletes the mark as well. This method is needed for rollbacks, and for
    /// transactions in which `manager/transaction/unmark.sql` does nothing.
    pub(crate) fn returned_in_transaction(self: Arc<Self>) {
        let report = self.state().returned_result(None);
        self.log(report);

        let mut expected = Some(self.slot.engine.tokens().expect_work());
        self.spawn(|attempt| async move {
            let until = Time::after(MAX_COMMIT_TIME);
            let keep = attempt.result_retention();
            let slot = attempt.slot.in_background();
            let mut pause = Duration::from_millis(10);

            while Time::now() < until {
                let is_open = slot.retry_until(until, || attempt.is_committing(&slot));
                if is_open.await.is_ok_and(|is_open| !is_open) {
                    // After a commit, this deletes the mark. After a rollback, it records that the
                    // attempt has ended.
                    return attempt.save_ended(SaveEnd::Unknown);
                }

                // A shutdown waits for the first check, but not for the application's transaction.
                drop(expected.take());
                tokio::time::sleep(pause).await;
                pause = (2 * pause).min(MAX_BACKGROUND_PAUSE).min(keep / 4);
            }
        });
    }

    /// Returns whether the transaction that saves the result may still commit. The call's lock
    /// stays held until that transaction ends.
    async fn is_committing(&self, slot: &MarkSlot) -> Result<bool, StoreError> {
        let locks = self.root().acquisition();
        let is_ours = |token: &String| locks.has_token(token);
        Ok(slot.key_status().await?.is_some_and(|status| {
            let mut tokens = status.holders.iter().filter_map(|it| it.token.as_ref());
            status.result.is_none() && tokens.any(is_ours)
        }))
    }

    /// Records that the call has returned without a result.
    pub(crate) fn returned_no_result(&self) {
        let report = self.state().returned_no_result();
        self.log(report);
    }

    /// Logs that the call was dropped while its function was running, despite a wrapper such as
    /// `finish_on_drop` that should have let the function finish.
    ///
    /// Logs nothing if the call has no such wrapper, because the gate has already logged a warning.
    pub(crate) fn report_drop(&self) {
        let is_in_body = self.is_running();
        let is_in_finisher = finishers::around_caller(|finishers| !finishers.is_empty());

        // Panics and lost locks are reported separately.
        if is_in_body && is_in_finisher && self.lease.is_held() && !std::thread::panicking() {
            let _ = events::contained(|| self.lease.reporter().dropped_inside_finisher());
        }
    }

    /// Closes the mark in the background, after the save has succeeded or been abandoned.
    fn save_ended(self: Arc<Self>, end: SaveEnd) {
        let needs_last_write = self.state().save_ended(end);
        if needs_last_write {
            let time = self.root().settings().ttl;
            self.spawn_last_write(time, ());
        }
    }

    /// Returns whether the release must wait until the mark is cleared or records that the attempt
    /// has ended.
    pub(crate) fn blocks_release(&self) -> bool {
        self.state().blocks_release()
    }

    /// Records that the function has stopped, along with any background work that retained its
    /// lease.
    pub(crate) fn work_ended(&self) {
        let interruption = match self.lease.check() {
            Ok(()) | Err(LostReason::Released) => {
                "the call was cancelled, or its function has panicked".to_owned()
            }
            Err(reason) => self.lease.lost_error(reason).to_string(),
        };

        let report = self.state().work_ended(interruption);
        self.log(report);
    }

    /// Tries once to make the last write of the mark.
    pub(crate) async fn close(&self) -> Result<(), StoreError> {
        self.write_last(&self.slot).await
    }

    /// Implements [`close`](Self::close), with the timeout of `slot`.
    async fn write_last(&self, slot: &MarkSlot) -> Result<(), StoreError> {
        let last_write = self.state().last_write();
        match last_write {
            Some(LastWrite::Clear {
                own_text,
                tombstone,
            }) => {
                slot.clear_own(&self.mark, own_text, tombstone).await?;
            }
            Some(LastWrite::End {
                own_text,
                error,
                if_saved,
            }) => {
                // A transaction or a successor's `recover` may have saved a result.
                if slot.result().await?.is_some() {
                    self.delete(slot, if_saved).await?;
                } else if own_text.is_some() {
                    let ended = || Some(self.mark.ended(error.as_deref()));
                    slot.replace_own(&self.mark, own_text, ended).await?;
                }
            }
            Some(LastWrite::Delete(deletion)) => self.delete(slot, deletion).await?,
            None => {}
        }

        self.state().last_write_done();
        self.closed.notify_waiters();
        Ok(())
    }

    /// Deletes the mark of a key that now has a result. The mark can belong to this attempt or to
    /// an earlier one.
    async fn delete(&self, slot: &MarkSlot, deletion: Deletion) -> Result<(), StoreError> {
        let Deletion {
            known_text,
            earlier,
            tombstone,
            result_end,
        } = deletion;

        if known_text.is_none() && tombstone.is_none() {
            return Ok(());
        }

        // Match any version of the earlier attempt's mark, because a late request from another
        // process may have rewritten that mark with an earlier horizon.
        let is_earlier = |text: &str| earlier.as_ref().is_some_and(|it| it.is_rewritten_as(text));
        let may_replace = |text: &str| {
            let is_needless = self.mark.is(text) || is_earlier(text);
            tombstone.map_or(is_needless, |it| it.replaces(text, is_needless))
        };
        let mut stored = known_text;

        for _ in 0..MAX_SWAPS {
            let expiring = match &stored {
                Some(text) if !is_cleared_mark(text) => {
                    slot.expiring_with_result(text, result_end).await?
                }
                _ => None,
            };
            let write = match (expiring, tombstone) {
                (Some(write), _) => write,
                (None, Some(tombstone)) => self.mark.cleared(tombstone),
                (None, None) => Write::deleted(),
            };

            let swap = slot.swap(stored.as_deref(), &write, Purpose::Deletion);
            match swap.await? {
                Swap::Found(Some(text)) if may_replace(&text) => {
                    stored = Some(text);
                }
                // Leave any other mark alone. If our deletion was delayed, that mark could belong
                // to a later attempt.
                Swap::Found(_) | Swap::Done => return Ok(()),
            }
        }

        Err(key_is_busy())
    }

    /// Closes the mark on the watchdog's runtime, and then drops `guard`.
    pub(crate) fn close_in_background(self: Arc<Self>, guard: impl Send + 'static) {
        // Retain the outer leases, so that outer calls don't release the key before the mark's last
        // write. Tuple fields are dropped in order, so `guard` is dropped before `outer`.
        let outer = self.lease.retain_outer();

        // The outer calls may have ended too, in which case this write delays their releases.
        let watchdog = &self.slot.engine.watchdog;
        let begin_closing = |root| watchdog.begin_closing(root);
        let closings: Vec<_> = self.lease.roots().into_iter().map(begin_closing).collect();

        let time = self.lease.remaining();
        self.spawn_last_write(time, (guard, outer, closings));
    }

    /// Spawns a task that makes the last write of the mark. For up to `time`, the task retries
    /// while holding `locks`, and a shutdown waits for it. Any later retries neither hold `locks`
    /// nor delay a shutdown.
    fn spawn_last_write(self: Arc<Self>, time: Duration, locks: impl Send + 'static) {
        let locks = (locks, self.slot.engine.tokens().expect_work());
        self.spawn(|attempt| async move {
            let start = Time::now();

            let slot = attempt.slot.in_background();
            let close_for =
                |time| slot.retry_until(start.saturating_add(time), || attempt.write_last(&slot));
            let mut closed = close_for(time).await;
            drop(locks);

            // If we failed to remove the mark, keep trying without the lock, because a leftover
            // mark would needlessly put the key in doubt. A write that only records the end of the
            // attempt isn't worth more retries: the key is in doubt with or without that write, and
            // a mark that still says "running" only delays recovery.
            let is_in_doubt = attempt.state().is_in_doubt();
            if closed.as_ref().is_err_and(StoreError::is_transient) && !is_in_doubt {
                closed = close_for(attempt.mark.keep).await;
            }

            if closed.is_err_and(|error| !error.is_transient()) {
                attempt.report(
                    "left",
                    "failed to record in the store that the attempt has ended, so the key may stay \
                     in doubt",
                );
            }
        });
    }
}

impl Mark for MarkedAttempt {
    fn check_horizon(self: Arc<Self>, now: Time, ttl: Duration) -> Option<Time> {
        self.keep_horizon_ahead(now, ttl)
    }

    fn outlive_lease(self: Arc<Self>) {
        // An attempt that isn't running yet never will, because `Gate::open` checks the lease.
        if self.is_running() {
            self.spawn(|attempt| async move { attempt.rewrite_while_running().await });
        }
    }

    fn awaits_result(&self) -> Reply<'_, bool> {
        // The caller already holds a permit from admission control, so these reads must not wait
        // for a second permit.
        boxed(async {
            let (engine, key) = (&self.slot.engine, self.slot.key());
            let timeout = engine.defaults.command_timeout;
            let read = async |key: &str| engine.read_without_permit(key, timeout).await;
            let is_own = read(&mark_key(key))
                .await?
                .is_some_and(|text| self.mark.is(&text));
            Ok(is_own && read(key).await?.is_none())
        })
    }

    fn tombstone(&self) -> String {
        saved::tombstone(&self.lease)
    }

    fn close_after_save(self: Arc<Self>, fate: Fate) {
        let is_deleted = self.deletion.get().is_some_and(|it| it.is_confirmed());
        match (fate, self.lease.retained()) {
            (Fate::Saved, _) if is_deleted => self.save_ended(SaveEnd::SavedAndUnmarked),
            (Fate::Saved, _) => self.save_ended(SaveEnd::Saved),
            // Without a result, `settle` has to count from the end of any detached work.
            (_, Some(work)) => {
                work.defer(DropGuard::new(self, |it| it.save_ended(SaveEnd::Unknown)));
            }
            (_, None) => self.save_ended(SaveEnd::Unknown),
        }
    }

    fn closing(&self) -> Option<Boxed<'_, ()>> {
        let is_closed = || (!self.state().awaits_deletion()).then_some(());
        if is_closed().is_some() {
            return None;
        }

        Some(boxed(async move {
            let until = Time::after(self.slot.timeout());
            let closed = when(&self.closed, is_closed);
            // If this times out, the caller returns and the mark is closed in the background.
            let _ = self.slot.engine.until(until, closed).await;
        }))
    }

    fn is_running_on(&self, key: &Key) -> bool {
        let state = self.state();
        key.as_str() == self.slot.key() && (state.is_running() || state.is_recovering())
    }

    fn deletion(&self, key: &Key) -> Option<MarkChange> {
        if key.as_str() != self.slot.key() {
            return None;
        }
        self.known_deletion()
    }
}
