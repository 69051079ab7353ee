//! The end of an at-most-once attempt, and the last write of its mark.
//!
//! | The attempt | Its mark | When |
//! |---|---|---|
//! | has had no effect | is cleared | before the release, or the next caller would find a doubt |
//! | has ended without a result | records the end, from which `settle` counts | before the release |
//! | has a result | is deleted, or expires with the result | with the save, or after it and before the call returns |

use std::sync::Arc;
use std::time::Duration;

use super::attempt::{AttemptPhase, MarkedAttempt};
use super::format::{Write, mark_key};
use super::slot::{MAX_SWAPS, MarkSlot};
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::base::sync::when;
use crate::call::values::MAX_BACKGROUND_PAUSE;
use crate::call::{Purpose, Swap, finishers, saved};
use crate::lease::Lease;
use crate::request::{Mark, ResultMark, SaveOutcome};
use crate::store::{Boxed, MarkChange, Reply, StoreError, key_is_busy};
use crate::types::key::Key;
use crate::{LostReason, events};

/// How long an attempt waits for the commit of the transaction that saves its result.
const MAX_COMMIT_TIME: Duration = Duration::from_secs(600);

impl MarkedAttempt {
    /// Records that the call has returned a result, and returns what its save needs to close the
    /// mark.
    pub(crate) fn returned_result(self: &Arc<Self>) -> ResultMark {
        self.begin_saving();

        let keep = self.result_retention();
        let deletion = if self.slot.engine.store.carries_marks() {
            self.known_deletion().map(Arc::new)
        } else {
            None
        };

        let mut state = self.state.lock();
        state.result_end = Some(Time::after(keep));
        state.deletion.clone_from(&deletion);

        ResultMark {
            attempt: self.clone(),
            deletion,
        }
    }

    /// Returns how long the store keeps the call's result.
    fn result_retention(&self) -> Duration {
        let keep = self.lease.settings().idempotent;
        debug_assert!(keep.is_some(), "only an idempotent call begins an attempt");
        keep.unwrap_or_default()
    }

    /// Returns the deletion that can be sent together with the result.
    fn known_deletion(&self) -> Option<MarkChange> {
        let state = self.state.lock();
        // A write without a reply could create the mark again, so that needs a tombstone.
        if state.has_unanswered_write {
            return None;
        }

        let text = state.known_text()?;
        let key = mark_key(self.slot.key());
        Some(MarkChange::new(key, text, Duration::ZERO))
    }

    /// Records that the call has returned, and has saved its result in a transaction of the
    /// application. That may be open still, so the mark is closed once it has ended.
    ///
    /// A commit usually deletes the mark, too. That leaves the rollback, and the transactions
    /// for which `manager/transaction/unmark.sql` does nothing.
    pub(crate) fn returned_in_transaction(self: Arc<Self>) {
        self.begin_saving();

        let mut expected = Some(self.slot.engine.watchdog.expect_release());
        self.spawn(|attempt| async move {
            let until = Time::after(MAX_COMMIT_TIME);
            let keep = attempt.result_retention();
            let slot = attempt.slot.in_background();
            let mut pause = Duration::from_millis(10);

            while Time::now() < until {
                let is_open = slot.retry_until(until, || attempt.is_committing(&slot));
                if is_open.await.is_ok_and(|is_open| !is_open) {
                    // This deletes the mark after a commit, and records the end after a rollback.
                    return attempt.close_after(SaveOutcome::Unknown);
                }

                // A shutdown waits for the first look, but not for the application's transaction.
                drop(expected.take());
                tokio::time::sleep(pause).await;
                pause = (2 * pause).min(MAX_BACKGROUND_PAUSE).min(keep / 4);
            }
        });
    }

    /// Returns whether the transaction that saves the result may still commit. Until it ends, it
    /// keeps the call's lock.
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
        let mut state = self.state.lock();
        state.has_returned = true;
        if std::mem::take(&mut state.is_recovering) {
            let was_checked = state.has_found_checked_mark();
            drop(state);

            let text = if was_checked {
                "`recover` has failed, so the function didn't run; the next call asks again"
            } else {
                "`recover` has failed, so the key stays in doubt"
            };
            self.report("failed", text);
        }
    }

    /// Names the cause if the call is dropped in its body, although a future around it would have
    /// finished it. Without such a future, the gate has warned already.
    pub(crate) fn report_drop(&self) {
        let is_in_body = self.state.lock().phase == AttemptPhase::Running;
        let is_in_finisher = finishers::around_caller(|finishers| !finishers.is_empty());

        // A panic and a lost lock are reported by themselves.
        if is_in_body && is_in_finisher && self.lease.is_held() && !std::thread::panicking() {
            let _ = events::contained(|| self.lease.reporter().dropped_inside_finisher());
        }
    }

    fn begin_saving(&self) {
        let mut state = self.state.lock();
        state.has_returned = true;
        state.phase = AttemptPhase::Saving;

        if std::mem::take(&mut state.is_recovering) {
            let was_checked = state.has_found_checked_mark();
            drop(state);

            let text = if was_checked {
                "the function's `recover` has found a result that `LockManager::recover` has \
                 missed; check the id that you pass to the look-up there"
            } else {
                "the key was in doubt, and `recover` has found the result"
            };
            self.report("recovered", text);
        }
    }

    /// Closes the mark in the background, after the result was saved or given up. The call and the
    /// watchdog may both report that, and only the first report counts.
    fn close_after(self: Arc<Self>, outcome: SaveOutcome) {
        let mut state = self.state.lock();
        if state.phase != AttemptPhase::Saving {
            return;
        }

        let is_deleted = state
            .deletion
            .as_ref()
            .is_some_and(|deletion| deletion.is_confirmed());
        state.phase = match (outcome, is_deleted) {
            (SaveOutcome::Saved, true) => AttemptPhase::Closed,
            (SaveOutcome::Saved, false) => AttemptPhase::Saved,
            (SaveOutcome::Unknown, _) => AttemptPhase::Ended,
        };

        if state.phase != AttemptPhase::Closed {
            drop(state);
            let time = self.root().settings().ttl;
            self.close_within(time, ());
        }
    }

    /// Returns whether the mark has to be cleared or ended before the lock is released.
    pub(crate) fn is_open(&self) -> bool {
        matches!(
            self.phase(),
            AttemptPhase::NoEffect | AttemptPhase::Running | AttemptPhase::Ended
        )
    }

    /// Records that neither the body nor any work that has retained its lease is running.
    pub(crate) fn body_ended(&self) {
        // Checked outside of the mutex, because that may announce a loss.
        let lost = self
            .lease
            .check()
            .err()
            .filter(|reason| *reason != LostReason::Released);

        let mut state = self.state.lock();
        let has_returned = std::mem::replace(&mut state.has_returned, true);
        if state.phase != AttemptPhase::Running {
            return;
        }

        state.phase = AttemptPhase::Ended;
        if !has_returned {
            state.error = Some(match lost {
                Some(reason) => self.lease.lost_error(reason).to_string(),
                None => "the call was cancelled, or its function has panicked".to_owned(),
            });
        }
        drop(state);

        self.report(
            "left",
            "the function has ended without a result, so the key is in doubt, \
             unless another call or an operator has ended that",
        );
    }

    /// Tries once to make the last write of the mark.
    pub(crate) async fn close(&self) -> Result<(), StoreError> {
        self.close_through(&self.slot).await
    }

    /// Implements [`close`](Self::close), with the timeout of `slot`.
    async fn close_through(&self, slot: &MarkSlot) -> Result<(), StoreError> {
        match self.phase() {
            AttemptPhase::NoEffect => {
                let stored = self.state.lock().stored.clone();
                slot.replace_own(&self.mark, stored, || Some(Write::cleared()))
                    .await?;
            }
            // A transaction or a successor's `recover` may have saved a result.
            AttemptPhase::Ended if slot.result().await?.is_none() => self.write_end(slot).await?,
            AttemptPhase::Ended | AttemptPhase::Saved => self.delete(slot).await?,
            phase => debug_assert_eq!(phase, AttemptPhase::Closed, "the body must have ended"),
        }

        self.state.lock().phase = AttemptPhase::Closed;
        self.closed.notify_waiters();
        Ok(())
    }

    /// Records the end of the attempt in its mark.
    async fn write_end(&self, slot: &MarkSlot) -> Result<(), StoreError> {
        let (stored, error) = {
            let state = self.state.lock();
            (state.stored.clone(), state.error.clone())
        };

        // Without a mark of this attempt, the result came from `recover`.
        if stored.is_some() {
            let ended = || Some(self.mark.ended(error.as_deref()));
            slot.replace_own(&self.mark, stored, ended).await?;
        }
        Ok(())
    }

    /// Ends the mark of this attempt, or the earlier one that the result has made needless.
    async fn delete(&self, slot: &MarkSlot) -> Result<(), StoreError> {
        let (known, needs_tombstone, result_end) = {
            let state = self.state.lock();
            let result_end = if state.phase == AttemptPhase::Saved {
                state.result_end
            } else {
                None
            };
            (state.known_text(), state.has_unanswered_write, result_end)
        };

        let needless = match known {
            None if !needs_tombstone => self.unseen_mark(slot).await?,
            known => known,
        };
        if needless.is_none() && !needs_tombstone {
            return Ok(());
        }

        // A late request of another process may have shortened the earlier mark.
        let earlier = self.state.lock().earlier.clone();
        let is_earlier = |text: &str| earlier.as_ref().is_some_and(|it| it.is_rewritten_as(text));
        let mut stored = needless;

        for _ in 0..MAX_SWAPS {
            let expiring = match &stored {
                Some(text) => slot.expiring_with_result(text, result_end).await?,
                None => None,
            };
            let write = match expiring {
                Some(write) => write,
                None if needs_tombstone => Write::cleared(),
                None => Write::deleted(),
            };

            let swap = slot.swap(stored.as_deref(), &write, Purpose::Deletion);
            match swap.await? {
                Swap::Found(Some(text)) if self.mark.is(&text) || is_earlier(&text) => {
                    stored = Some(text);
                }
                // This request may be late. It must not touch the mark of a later attempt.
                Swap::Found(_) | Swap::Done => return Ok(()),
            }
        }

        Err(key_is_busy())
    }

    /// Returns the mark of a key whose result came from another attribute, before this attempt's
    /// gate could look for one.
    async fn unseen_mark(&self, slot: &MarkSlot) -> Result<Option<String>, StoreError> {
        let Some(text) = slot.read().await? else {
            return Ok(None);
        };

        // Without the result, the mark may be that of a later attempt.
        Ok(slot.result().await?.map(|_| text))
    }

    /// Closes the mark on the watchdog's runtime, and then drops `guard`.
    pub(crate) fn close_in_background(self: Arc<Self>, guard: impl Send + 'static) {
        // An outer call must not release the key before the mark is closed, either. The tuple's
        // fields are dropped in order.
        let outer: Vec<_> = self
            .lease
            .roots()
            .into_iter()
            .filter_map(Lease::retain)
            .collect();

        let time = self.lease.remaining();
        self.close_within(time, (guard, outer));
    }

    /// Spawns the task that closes the mark. It keeps `locks`, and delays a shutdown, for its first
    /// try and at most for `time`.
    fn close_within(self: Arc<Self>, time: Duration, locks: impl Send + 'static) {
        let locks = (locks, self.slot.engine.watchdog.expect_release());
        self.spawn(|attempt| async move {
            let start = Time::now();

            let slot = attempt.slot.in_background();
            let close_for = |time| {
                slot.retry_until(start.saturating_add(time), || attempt.close_through(&slot))
            };
            let mut closed = close_for(time).await;
            drop(locks);

            // A mark that stays "running" only delays a recovery. But one that should be gone puts
            // the key in doubt for no reason, so keep trying without the lock.
            if closed.as_ref().is_err_and(StoreError::is_transient)
                && attempt.phase() != AttemptPhase::Ended
            {
                closed = close_for(attempt.mark.keep).await;
            }

            if closed.is_err_and(|error| !error.is_transient()) {
                attempt.report(
                    "left",
                    "the end of the attempt couldn't be saved in its mark, \
                     so the key may stay in doubt",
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
        self.spawn(|attempt| async move { attempt.rewrite_while_running().await });
    }

    fn awaits_result(&self) -> Reply<'_, bool> {
        // The caller has a permit, so these reads must not wait for another one.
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

    fn close_after_save(self: Arc<Self>, outcome: SaveOutcome) {
        self.close_after(outcome);
    }

    fn closing(&self) -> Option<Boxed<'_, ()>> {
        let is_closed = || (self.phase() != AttemptPhase::Saved).then_some(());
        if is_closed().is_some() {
            return None;
        }

        Some(boxed(async move {
            let until = Time::after(self.slot.timeout());
            let closed = when(&self.closed, is_closed);
            // After a timeout, the caller returns, and the mark is closed in the background.
            let _ = self.slot.engine.until(until, closed).await;
        }))
    }

    fn deletion(&self, key: &Key) -> Option<MarkChange> {
        if key.as_str() != self.slot.key() {
            return None;
        }
        self.known_deletion()
    }
}
