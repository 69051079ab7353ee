//! Keeps the horizon of a running attempt's mark ahead of its lease.
//!
//! Once the horizon has passed, a successor assumes that the attempt is over. The mark is therefore
//! rewritten well before that time, and the lease is never renewed beyond the last confirmed
//! horizon.
//!
//! The exception is a function that continues after `postgres::save`, because its open transaction
//! blocks every write to the mark. The attempt then keeps a copy of the mark under another key, which
//! tells a successor that the horizon in that version of the mark is outdated.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::attempt::MarkedAttempt;
use super::format::Write;
use super::slot::MarkSlot;
use super::state::Horizon;
use crate::LostReason;
use crate::base::clock::Time;
use crate::lease::deadline;
use crate::store::StoreError;
use crate::types::options::Options;

impl MarkedAttempt {
    /// Implements [`Mark::check_horizon`](crate::request::Mark::check_horizon). The horizon is
    /// extended once a third of the time from the mark's latest write to the horizon has passed.
    pub(super) fn keep_horizon_ahead(self: Arc<Self>, now: Time, ttl: Duration) -> Option<Time> {
        let Some(horizon) = self.state().horizon() else {
            // There is no horizon to limit this renewal. The mark could still be written later, so
            // make the next renewal check again.
            return Some(now);
        };

        let next_move = horizon.from.saturating_add(horizon.length / 3);
        if now >= next_move && !self.is_moving_horizon.swap(true, Ordering::SeqCst) {
            self.clone()
                .spawn(|attempt| async move { attempt.move_horizon(horizon).await });
        }

        let last_renewal = deadline(horizon.from, horizon.length).saturating_sub(ttl);
        // After `postgres::save`, the horizon no longer limits the lease, because the transaction
        // may have locked or deleted the mark.
        let may_renew = now <= last_renewal || self.lease.is_saved_in_transaction();
        // Renewals can skip this check until the returned time, whatever happens to the mark. This
        // is safe because the horizon only moves forward while the lease is held.
        may_renew.then(|| next_move.min(last_renewal))
    }

    /// Moves the mark's horizon to `2 * last.length` from now, where `last` is the current horizon.
    /// A failed write is retried until the current horizon has passed.
    async fn move_horizon(&self, last: Horizon) {
        let length = (2 * last.length).min(Options::MAX_TTL).max(last.length);
        let until = last.from.saturating_add(last.length);

        let slot = self.slot.in_background();
        let moved = slot
            .retry_until(until, || self.rewrite(&slot, length))
            .await;
        match moved {
            // Ignore the outcome, because the function's transaction has either deleted the mark or
            // is holding a database lock on it.
            _ if self.lease.is_saved_in_transaction() => {}
            // Only a lock holder can replace a mark, so this call must have lost the lock.
            Ok(false) if self.is_running() => self.root().lose(LostReason::Gone, 0),
            Ok(_) => {}
            Err(error) => self.lease.reporter().failed(&error),
        }

        self.is_moving_horizon.store(false, Ordering::SeqCst);
    }

    /// Keeps rewriting the mark after the lock is lost or released, so that successors can see
    /// that the attempt is still running.
    pub(super) async fn rewrite_while_running(&self) {
        let lease = self.root().settings().ttl;
        // Pause briefly first. Most functions are cancelled in this time, and then the mark doesn't
        // need rewriting.
        tokio::time::sleep(Duration::from_millis(10)).await;

        // Use the call's own timeout rather than the lock manager's, because a write that receives
        // no reply has to be retried within one `ttl`.
        while self.is_running() && !matches!(self.rewrite(&self.slot, lease).await, Ok(false)) {
            tokio::time::sleep(lease / 3).await;
        }
    }

    /// Rewrites the mark with a new horizon. Returns `false` if no more rewrites are needed,
    /// because the attempt is over or the mark belongs to another attempt.
    async fn rewrite(&self, slot: &MarkSlot, length: Duration) -> Result<bool, StoreError> {
        let from = Time::now();
        let own_text = self.state().own_text();
        if let Some(text) = own_text
            .as_ref()
            .filter(|_| self.lease.is_saved_in_transaction())
        {
            self.report_outdated(slot, text).await?;
        }

        // Check the state before each compare-and-swap, so that a rewrite never overwrites a mark
        // that the attempt has already closed.
        let next = || self.state().horizon().map(|_| self.mark.running(length));
        let Some(text) = slot.replace_own(&self.mark, own_text, next).await? else {
            return Ok(false);
        };

        self.state().horizon_moved(text, Horizon { from, length });
        Ok(true)
    }

    /// Stores the mark's `text` as outdated, unless the transaction has committed its result. Each
    /// renewal repeats this, so the copy only has to last until `settle` after the next lease.
    async fn report_outdated(&self, slot: &MarkSlot, text: &str) -> Result<(), StoreError> {
        let Some(settle) = self.lease.settings().settle else {
            return Ok(());
        };

        let keep = 2 * (self.root().settings().ttl + slot.timeout()) + settle;
        let copy = || {
            let text = text.to_owned();
            Some(Write { text, keep })
        };
        let outdated = slot.of_outdated();
        outdated.replace_if(|_| true, None, copy).await.map(drop)
    }

    pub(super) fn is_running(&self) -> bool {
        self.state().is_running()
    }
}
