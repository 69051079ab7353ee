//! Ties the marks of at-most-once calls to their lease.
//!
//! A mark promises that its body is over by a time, the *horizon*. A renewal sends nothing for the
//! mark. It only checks that the lease stays within the horizon, which the mark moves long before.
//! Each check says when the next one is due, so most renewals don't touch the marks at all.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::Lease;
use crate::LostReason;
use crate::base::clock::Time;
use crate::request::Mark;

/// The part of a lease that only at-most-once calls and stacked attributes use.
#[derive(Default)]
pub(super) struct Attempts {
    /// The marks under this lease: that of its own call, and those of nested calls.
    marks: Vec<Weak<dyn Mark>>,
    /// The doubt that this call has found.
    #[cfg(feature = "idempotent")]
    doubt: Option<crate::Doubt>,
    /// Why the key's result can't be read, if the call holds its lock only to ask `recover`.
    unreadable: Option<String>,
    /// When `max_hold` began anew, for a rerun after `recover`.
    hold_restarted: Option<Time>,
    /// Set if the call's function has ended, and the call's output isn't what it has returned.
    outcome: Option<EarlyOutcome>,
}

/// What a call has to save, if that is known before the call's future has its output.
#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
pub(crate) struct EarlyOutcome {
    /// The serialized result. `None` if the function has failed, or was refused.
    pub(crate) result: Option<String>,
}

/// # Recovery
impl Lease {
    #[cfg(feature = "idempotent")]
    fn attempts(&self) -> &crate::base::sync::Mutex<Attempts> {
        self.0.attempts.get_or_init(Box::default)
    }

    /// Returns the attempt in doubt that this call has found, for `recover` to look for. It stays
    /// available to the function, if that runs again. Returns `None` for any other call.
    ///
    /// A charge from before [`Doubt::since`](crate::Doubt::since) isn't that attempt's. It may have
    /// been refunded. For a saved result that can't be read, `since` is half the time of
    /// `idempotent` before its save.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{Lease, LockError, distributed_lock};
    /// # use std::time::SystemTime;
    /// # async fn charge(id: u64) -> Result<String, LockError> { Ok(String::new()) }
    /// # async fn charge_since(id: u64, since: SystemTime) -> Result<Option<String>, LockError> { Ok(None) }
    ///
    /// #[distributed_lock(
    ///     key = "order:<id>", idempotent = "24h", lease = lease,
    ///     recover = find_charge(id, &lease), settle = "20s",
    /// )]
    /// async fn pay(id: u64) -> Result<String, LockError> {
    ///     lease.ensure_held()?;
    ///     charge(id).await
    /// }
    ///
    /// async fn find_charge(id: u64, lease: &Lease) -> Result<Option<String>, LockError> {
    ///     let began = lease.doubt().map_or(SystemTime::UNIX_EPOCH, |doubt| doubt.since);
    ///     // The provider's clock may be behind ours.
    ///     charge_since(id, began - std::time::Duration::from_secs(60)).await
    /// }
    /// ```
    #[cfg(feature = "idempotent")]
    pub fn doubt(&self) -> Option<crate::Doubt> {
        self.0.attempts.get()?.lock().doubt.clone()
    }

    #[cfg(feature = "idempotent")]
    pub(crate) fn set_doubt(&self, doubt: crate::Doubt) {
        self.attempts().lock().doubt = Some(doubt);
    }

    #[cfg(feature = "idempotent")]
    pub(crate) fn set_unreadable_result(&self, reason: String) {
        self.attempts().lock().unreadable = Some(reason);
    }

    /// Returns whether the call holds its lock only to ask `recover`.
    pub(crate) fn has_unreadable_result(&self) -> bool {
        let attempts = self.0.attempts.get();
        attempts.is_some_and(|attempts| attempts.lock().unreadable.is_some())
    }

    /// Returns the error of a call that holds its lock only to ask `recover`.
    #[cfg(feature = "idempotent")]
    pub(crate) fn unreadable_result(&self) -> Option<crate::LockError> {
        Some(crate::LockError::UnreadableResult {
            key: self.key().to_owned(),
            reason: self.0.attempts.get()?.lock().unreadable.clone()?,
        })
    }

    #[cfg(feature = "idempotent")]
    pub(super) fn set_hold_restarted(&self, now: Time) {
        self.attempts().lock().hold_restarted = Some(now);
    }

    /// Returns the time that counts against `max_hold`.
    pub(crate) fn hold_age(&self) -> Duration {
        let restarted = self
            .0
            .attempts
            .get()
            .and_then(|it| it.lock().hold_restarted);
        restarted.unwrap_or(self.0.acquired).age()
    }

    /// Returns the deletion of the mark of `key`, for the transaction that saves its result.
    #[cfg(all(feature = "postgres", feature = "idempotent"))]
    pub(crate) fn mark_deletion(
        &self,
        key: &crate::types::key::Key,
    ) -> Option<crate::store::MarkChange> {
        let marks = self.root_of(key).marks();
        marks.iter().rev().find_map(|mark| mark.deletion(key))
    }

    /// Has the renewals of this lease check `mark`, for as long as the mark exists.
    #[cfg(feature = "idempotent")]
    pub(crate) fn add_mark(&self, mark: Weak<dyn Mark>) {
        let marks = &mut self.attempts().lock().marks;
        marks.retain(|mark| mark.strong_count() > 0);
        marks.push(mark);

        // Zero makes the next renewal check the horizons.
        self.0.next_horizon_check.store(0, Ordering::SeqCst);
    }

    pub(super) fn marks(&self) -> Vec<Arc<dyn Mark>> {
        self.0
            .attempts
            .get()
            .map(|attempts| {
                attempts
                    .lock()
                    .marks
                    .iter()
                    .filter_map(Weak::upgrade)
                    .collect()
            })
            .unwrap_or_default()
    }

    /// Gives the lease up if a renewal at `now` would extend it beyond the horizon of a mark. A
    /// successor would otherwise take a running attempt for one that is over.
    pub(super) fn check_horizons(&self, now: Time) {
        let next_check = &self.0.next_horizon_check;
        if now.as_nanos() < next_check.load(Ordering::SeqCst) {
            return;
        }

        // Reset the time before reading the marks, and only lower it afterwards. A nested call may
        // add a mark meanwhile, and its request for a check must not be overwritten.
        next_check.store(Time::FAR_FUTURE.as_nanos(), Ordering::SeqCst);
        for mark in self.marks() {
            match mark.check_horizon(now, self.settings().ttl) {
                Some(next) => _ = next_check.fetch_min(next.as_nanos(), Ordering::SeqCst),
                None => self.lose(LostReason::Expired, 0),
            }
        }
    }

    /// Sets what the call saves, whatever its future returns.
    #[cfg(feature = "idempotent")]
    pub(crate) fn set_outcome(&self, result: Option<String>) {
        self.attempts().lock().outcome = Some(EarlyOutcome { result });
    }

    /// Returns whether the call's function has ended, although its future may still be pending.
    pub(crate) fn has_outcome(&self) -> bool {
        self.0
            .attempts
            .get()
            .is_some_and(|attempts| attempts.lock().outcome.is_some())
    }

    pub(crate) fn take_outcome(&self) -> Option<EarlyOutcome> {
        self.0.attempts.get()?.lock().outcome.take()
    }
}
