//! The `Holding` phase of a call, in which its body is polled under its locks.
//!
//! The lease is checked against the clock before each poll of the body. If the process was paused for
//! longer than its lease, the body therefore isn't polled again, unless the call has
//! `on_lost = finish`.

use std::cell::Cell;
use std::mem::DropGuard;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use super::{Body, Prepared};
use crate::call::acquire::claim::NoLock;
use crate::call::at_most_once::MarkedAttempt;
use crate::call::nested::frames;
use crate::call::release::guard::LockGuard;
use crate::call::release::min_hold;
use crate::call::run::protection::{Protection, finish_enclosing_futures};
use crate::call::run::stack::Level;
use crate::events::CallSpans;
use crate::request::Acquisition;
use crate::store::LockMode;
use crate::types::options::Origin;
use crate::{LockError, OnLost, events};

thread_local! {
    /// Whether this thread is dropping a body that lost its lock or panicked. The calls inside that
    /// body don't warn that they were dropped, because the cause has already been reported.
    static IS_STOPPING: Cell<bool> = const { Cell::new(false) };
}

/// A call that holds its locks and polls its body.
pub(super) struct Running {
    /// Removed when the function returns, is stopped or panics. If the guard is still here when
    /// `Running` is dropped, the call was cancelled.
    guard: Option<LockGuard>,
    level: Option<Level>,
    /// Whether the caller is a job or a leader, which drops its calls whenever it has to stop.
    is_in_background: bool,
    /// While a plain function is pending, these keep the `finish_on_drop` futures around it running.
    protections: Vec<Protection>,
}

impl Running {
    /// Returns the attribute's permit if a recovery has to pause, and prepares the next acquisition.
    pub(super) fn return_permit(&mut self) -> Option<Prepared> {
        let level = self.level.as_ref().filter(|level| level.is_pausing())?;
        let guard = self.guard.take()?;
        level.unhold();

        let request = guard.lease().request();
        let again = request.part(request.keys.clone(), &request.settings);
        Some(Prepared {
            engine: guard.engine().clone(),
            acquisition: Acquisition::new(Arc::new(again)),
            level: Some(level.clone()),
        })
    }

    pub(super) fn has_started(&self) -> bool {
        self.level.as_ref().is_none_or(Level::has_started)
    }

    /// Protects the `finish_on_drop` future around a function that has just been polled.
    fn protect(&mut self, is_pending: bool) {
        let Some(lease) = self.guard.as_ref().map(LockGuard::lease) else {
            return;
        };

        // A leader or a job may never finish.
        let settings = lease.settings();
        let saves_result = settings.idempotent.is_some();
        if !(saves_result || is_pending)
            || settings.origin != Origin::Application
            || !self.has_started()
        {
            return;
        }

        if saves_result {
            finish_enclosing_futures(lease);
        } else {
            Protection::update(&mut self.protections, lease);
        }
    }

    /// Tells `guard` what to save if the function has returned, although a lower attribute's call
    /// hasn't. Returns whether that is the case.
    fn pass_result_to(&self, guard: &mut LockGuard) -> bool {
        let level = self.level.as_ref();
        level.is_some_and(|level| level.pass_result_to(guard))
    }
}

impl Drop for Running {
    /// Handles a cancelled call.
    ///
    /// A function with several lock attributes may already have returned while an inner attribute's
    /// call is still pending. In that case, this saves the result. Otherwise, this reports that the
    /// function was interrupted.
    fn drop(&mut self) {
        let Some(mut guard) = self.guard.take() else {
            return;
        };
        if self.pass_result_to(&mut guard) {
            return;
        }

        // Nothing was interrupted if the call was still waiting for a lower attribute's lock.
        if !self.has_started() {
            return;
        }

        #[cfg(feature = "idempotent")]
        if let Some(attempt) = &guard.holdings.attempt {
            return attempt.report_drop();
        }

        // Catch any panic from logging. The caller may already be unwinding, and a second panic
        // would abort the process.
        let _ = events::contained(|| report_drop(&guard, self));
    }
}

/// Reports that a call was dropped while its function was running, unless that is expected.
///
/// An explicit `on_drop = cancel` silences the warning, unless the function is idempotent.
fn report_drop(guard: &LockGuard, running: &Running) {
    let lease = guard.lease();
    let settings = lease.settings();
    if settings.at_most_once || !lease.is_held() {
        return;
    }

    let protection = running.protections.last();
    let is_overdue = protection.is_some_and(Protection::is_overdue);
    if is_overdue {
        events::stopped_after_drop(lease.request().context.function);
    }
    if settings.idempotent.is_some() {
        return lease.reporter().dropped();
    }

    // A reader changes nothing, and a reentrant call that adds no keys releases nothing.
    let is_harmless =
        settings.mode == LockMode::Read || (lease.is_nested() && guard.holdings.added.is_none());
    let is_expected = settings.is_quiet_on_drop
        || settings.origin != Origin::Application
        || running.is_in_background
        || is_overdue
        || guard.engine().is_closing()
        || IS_STOPPING.get();
    if !is_harmless
        && !is_expected
        && let Some(site) = lease.request().site
    {
        events::dropped_without_on_drop(site.function);
    }
}

/// Prepares for the body's first poll. Fails if the lock is already lost, even with
/// `on_lost = finish`.
pub(super) fn begin_to_hold(
    mut guard: LockGuard,
    level: Option<Level>,
    spans: &mut CallSpans,
) -> Result<Running, NoLock> {
    spans.begin_hold();
    if let Some(level) = &level {
        // Create the at-most-once attempt if it doesn't exist yet. A call that sent its mark with
        // the lock request created the attempt earlier, so that dropping the call would clear the
        // mark.
        if guard.holdings.attempt.is_none() {
            guard.holdings.attempt = MarkedAttempt::begin(guard.engine(), guard.lease(), None);
        }
        level.hold(&mut guard)?;
    } else {
        guard.lease().ensure_held()?;
        min_hold::begin(guard.lease());
    }

    Ok(Running {
        guard: Some(guard),
        level,
        is_in_background: frames::in_background(),
        protections: Vec::new(),
    })
}

/// Polls the body while its lock is held. Returns the guard once the body completes.
pub(super) fn poll_holding(
    running: &mut Running,
    body: Pin<&mut dyn Body>,
    checked: bool,
    cx: &mut Context<'_>,
) -> Poll<Result<LockGuard, LockError>> {
    let mut stopping = DropGuard::new((&mut *running, body), |(running, body)| stop(running, body));
    let (call, body) = &mut *stopping;
    let Some(guard) = &call.guard else {
        return Poll::Pending;
    };

    let polled = poll_body(guard, call.level.as_ref(), body.as_mut(), checked, cx)?;
    DropGuard::dismiss(stopping);

    running.protect(polled.is_pending());
    if polled.is_pending() {
        return Poll::Pending;
    }

    let guard = running.guard.take();
    guard.map_or(Poll::Pending, |guard| Poll::Ready(Ok(guard)))
}

/// Drops the body and then its guard, after the lock was lost or the body has panicked.
fn stop(running: &mut Running, body: Pin<&mut dyn Body>) {
    // Take the guard first, so that the lock is released even if a destructor panics.
    let guard = running.guard.take();

    let was_stopping = IS_STOPPING.replace(true);
    body.stop();
    IS_STOPPING.set(was_stopping);

    // The function may have returned before the call of an inner lock attribute panicked.
    if let Some(mut guard) = guard {
        running.pass_result_to(&mut guard);
    }
}

/// Checks that the lock is still held, and polls the body. Set `checked` to skip the initial check
/// if the caller has just made it.
fn poll_body(
    guard: &LockGuard,
    level: Option<&Level>,
    mut body: Pin<&mut dyn Body>,
    checked: bool,
    cx: &mut Context<'_>,
) -> Poll<Result<(), LockError>> {
    let lease = guard.lease();
    let cancels = lease.settings().on_lost == OnLost::Cancel;
    let stops_on_loss = || level.map_or(cancels, |level| level.stops_on_loss(cancels));

    // Check the lease even if the body continues, so that a loss is reported.
    if !checked
        && let Err(error) = lease.ensure_held()
        && stops_on_loss()
    {
        return Poll::Ready(Err(error));
    }

    let polling = frames::enter(lease, level.is_some_and(|level| !level.is_last()));
    if body.as_mut().poll(cx).is_ready() {
        return Poll::Ready(Ok(()));
    }
    drop(polling);

    if stops_on_loss() {
        lease.watch_body(cx.waker());
        // Check again, because we wouldn't be woken if the lock was lost after the check above but
        // before the waker was registered.
        lease.ensure_held()?;
    }
    Poll::Pending
}
