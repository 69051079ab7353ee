//! Connects the marks of at-most-once calls to their lease.
//!
//! A mark stores a deadline, called the *horizon*, by which its function must have stopped. The
//! horizon is moved forward long before it is reached.
//!
//! Renewing a lease doesn't send any request for the mark. The renewal only checks that the lease
//! won't last beyond the horizon. Each check returns the time at which the next check is needed, so
//! most renewals don't touch the marks at all.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::Lease;
use super::retention::Retentions;
use crate::LostReason;
use crate::base::clock::Time;
use crate::request::Mark;

/// The part of a lease that only at-most-once calls use.
#[derive(Default)]
pub(super) struct MarkState {
    /// The marks of this lease's own call and of any nested calls.
    marks: Vec<Weak<dyn Mark>>,
    /// The earlier attempt that left this call's key in doubt.
    #[cfg(feature = "idempotent")]
    doubt: Option<crate::Doubt>,
    /// When `max_hold` was restarted for a rerun after `recover`.
    hold_restarted: Option<Time>,
    /// Whether the lease is a permit that the calls inside `recover` may use, one at a time.
    is_lent_to_recover: bool,
    /// The work that keeps this call's attempt going although its lock is lost.
    pub(super) retentions: Retentions,
}

/// # Recovery
impl Lease {
    pub(super) fn mark_state(&self) -> &crate::base::sync::Mutex<MarkState> {
        self.0.mark_state.get_or_init(Box::default)
    }

    /// Returns the earlier attempt that left this call's key in doubt.
    ///
    /// The value is available in `recover`, and also in your function if it runs again. Returns
    /// `None` if this call didn't find such an attempt.
    ///
    /// Search for the attempt's work by ID, and don't filter it by
    /// [`Doubt::since`](crate::Doubt::since). Another service's clock differs from yours and may
    /// report only whole seconds, so a time filter can hide work that was done.
    ///
    /// `recover` also runs if a saved result can't be read. A result doesn't record when its
    /// attempt started, so `since` is then an estimate: the time at which the result was saved,
    /// minus half of the `idempotent` duration.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{Lease, LockError, once};
    /// # async fn create_ticket(_: u64) -> Result<String, LockError> { Ok(String::new()) }
    /// # async fn search_tickets(_: u64) -> Result<Option<String>, LockError> { Ok(None) }
    ///
    /// #[once(
    ///     key = "ticket:<alert>", idempotent = "30d", lease = lease,
    ///     recover = find_ticket(alert, &lease), settle = "2m",
    /// )]
    /// async fn open_ticket(alert: u64) -> Result<String, LockError> {
    ///     lease.ensure_held()?;
    ///     create_ticket(alert).await
    /// }
    ///
    /// async fn find_ticket(alert: u64, lease: &Lease) -> Result<Option<String>, LockError> {
    ///     if let Some(doubt) = lease.doubt() {
    ///         println!("checking an interrupted attempt by {}", doubt.owner);
    ///     }
    ///     search_tickets(alert).await
    /// }
    /// ```
    #[cfg(feature = "idempotent")]
    pub fn doubt(&self) -> Option<crate::Doubt> {
        self.0.mark_state.get()?.lock().doubt.clone()
    }

    #[cfg(feature = "idempotent")]
    pub(crate) fn set_doubt(&self, doubt: crate::Doubt) {
        self.mark_state().lock().doubt = Some(doubt);
    }

    #[cfg(feature = "idempotent")]
    pub(super) fn set_hold_restarted(&self, now: Time) {
        self.mark_state().lock().hold_restarted = Some(now);
    }

    /// Returns how much of `max_hold` has been used.
    pub(crate) fn hold_age(&self) -> Duration {
        let restarted = self
            .0
            .mark_state
            .get()
            .and_then(|it| it.lock().hold_restarted);
        restarted.unwrap_or(self.0.acquired).age()
    }

    /// Returns the change that deletes `key`'s mark, for use by the transaction that saves its
    /// result.
    #[cfg(all(feature = "postgres", feature = "idempotent"))]
    pub(crate) fn mark_deletion(
        &self,
        key: &crate::types::key::Key,
    ) -> Option<crate::store::MarkChange> {
        let marks = self.root_of(key).marks();
        marks.iter().rev().find_map(|mark| mark.deletion(key))
    }

    /// Returns whether an at-most-once attempt is running on `key`, under the same lock as this lease.
    #[cfg(feature = "idempotent")]
    pub(crate) fn has_running_attempt(&self, key: &crate::types::key::Key) -> bool {
        let marks = self.root_of(key).marks();
        marks.iter().any(|mark| mark.is_running_on(key))
    }

    /// Records that this lease's permit was acquired for one run of `recover`.
    #[cfg(feature = "idempotent")]
    pub(crate) fn lend_to_recover(&self) {
        self.mark_state().lock().is_lent_to_recover = true;
    }

    pub(crate) fn is_lent_to_recover(&self) -> bool {
        let state = self.0.mark_state.get();
        state.is_some_and(|state| state.lock().is_lent_to_recover)
    }

    /// Registers `mark`, so that this lease's renewals check it for as long as it exists.
    #[cfg(feature = "idempotent")]
    pub(crate) fn add_mark(&self, mark: Weak<dyn Mark>) {
        let marks = &mut self.mark_state().lock().marks;
        marks.retain(|mark| mark.strong_count() > 0);
        marks.push(mark);

        // Make the next renewal check the horizon of every mark, including this new mark.
        self.0.next_horizon_check.store(0, Ordering::SeqCst);
    }

    /// Lets each attempt that is still running keep its mark up to date, now that no renewal does.
    pub(super) fn hand_off_marks(&self) {
        for mark in self.marks() {
            mark.outlive_lease();
        }
    }

    /// Returns whether an at-most-once call is using this lease.
    pub(super) fn has_marks(&self) -> bool {
        let is_alive = |mark: &Weak<dyn Mark>| mark.strong_count() > 0;
        let state = self.0.mark_state.get();
        state.is_some_and(|state| state.lock().marks.iter().any(is_alive))
    }

    fn marks(&self) -> Vec<Arc<dyn Mark>> {
        self.0.mark_state.get().map_or_default(|state| {
            state
                .lock()
                .marks
                .iter()
                .filter_map(Weak::upgrade)
                .collect()
        })
    }

    /// Gives up the lease if a renewal at `now` would extend it beyond a mark's horizon, the time
    /// by which the function must have stopped. Otherwise, a later call could assume that the
    /// attempt is over while it is still running.
    pub(super) fn check_horizons(&self, now: Time) {
        let next_check = &self.0.next_horizon_check;
        if now.as_nanos() < next_check.load(Ordering::SeqCst) {
            return;
        }

        // Reset `next_check` before reading the marks, and only ever lower it afterwards. A nested
        // call that adds a mark concurrently sets it to zero to request a check, and that zero must
        // not be overwritten.
        next_check.store(Time::FAR_FUTURE.as_nanos(), Ordering::SeqCst);
        for mark in self.marks() {
            match mark.check_horizon(now, self.settings().ttl) {
                Some(next) => _ = next_check.fetch_min(next.as_nanos(), Ordering::SeqCst),
                None => self.lose(LostReason::Expired, 0),
            }
        }
    }
}
