//! Decides how long a dropped `finish_on_drop` future keeps running for the functions inside it.
//!
//! 1. Once a function that saves a result has started, the future runs to its end. The code after
//!    the call may still have to commit the work that the result reports.
//! 2. Otherwise, the drop is postponed while a plain function is running and has time left. Calls
//!    start and return normally, so the code in the future only sees a later drop. A long poll that
//!    once acquired a lock is still cancelled.

use std::future::{pending, poll_fn};
use std::task::Poll;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::finishers;
use super::started::Started;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::call::engine::Engine;
use crate::lease::Lease;
use crate::store::LockMode;

/// Lets each enclosing future run to its end, because the function that holds `lease` saves a
/// result. Returns whether anything keeps that function running if its caller is dropped.
pub(in crate::call) fn finish_enclosing_futures(lease: &Lease) -> bool {
    let request = lease.request();
    let function = request.identity.function.unwrap_or("unnamed");

    finishers::around_caller(|finishers| {
        for started in finishers {
            let active_call = || Engine::of(request).map(Engine::enter_again);
            started.begin_inside(function, request.engine, active_call);
        }
        !finishers.is_empty()
    })
}

/// Counts a plain function as running inside a `finish_on_drop` future, until this value is dropped.
pub(super) struct Protection {
    future: Started,
    lease: Lease,
}

impl Protection {
    /// Protects the pending function that holds `lease`, if it needs that. A call can move between
    /// polls, so this also removes the `protections` that belong to other futures.
    ///
    /// An inner finisher would be enough to keep the function running. However, the function may
    /// still make a call that saves a result, whose work an outer future then has to commit.
    pub(super) fn update(protections: &mut Vec<Protection>, lease: &Lease) {
        // A reader changes nothing.
        let settings = lease.settings();
        if settings.cancels_on_drop || settings.mode == LockMode::Read {
            return;
        }

        finishers::around_caller(|finishers| {
            protections.retain(|it| finishers.iter().any(|future| future.is(&it.future)));

            for future in finishers.iter().filter(|it| it.is_of_whole_future()) {
                if !protections.iter().any(|it| it.future.is(future)) {
                    future.plain_functions().add(lease);
                    let (future, lease) = (future.clone(), lease.clone());
                    protections.push(Protection { future, lease });
                }
            }
        });
    }

    /// Returns whether the future was dropped, and its functions have used up their time.
    pub(super) fn is_overdue(&self) -> bool {
        let last = self.future.plain_functions().last_deadline();
        !self.future.runs_to_completion() && last.is_some_and(|(time, _)| time <= Time::now())
    }
}

impl Drop for Protection {
    fn drop(&mut self) {
        self.future.plain_functions().remove(&self.lease);
    }
}

/// Makes a dropped `future` end as soon as nothing protects it any more.
pub(crate) fn while_protected(
    mut future: BoxFuture<'static, ()>,
    started: Started,
) -> BoxFuture<'static, ()> {
    let mut timer = None;
    boxed(poll_fn(move |cx| {
        let polled = future.poll_unpin(cx);
        if polled.is_ready() || !started.is_of_whole_future() || started.runs_to_completion() {
            return polled;
        }

        // The deadline moves whenever a function starts or returns.
        let Some((deadline, lease)) = started.plain_functions().last_deadline() else {
            return Poll::Ready(());
        };
        timer.take_if(|(time, _)| *time != deadline);
        let (_, sleep) = timer.get_or_insert_with(|| (deadline, sleep_until(deadline, &lease)));
        sleep.poll_unpin(cx)
    }))
}

/// Sleeps on the timer of the lease's watchdog, because the caller's runtime may not have one.
fn sleep_until(deadline: Time, lease: &Lease) -> BoxFuture<'static, ()> {
    let engine = Engine::of(lease.request());
    boxed(async move {
        while let Some(engine) = &engine
            && Time::now() < deadline
            && engine.until(deadline, pending::<()>()).await.is_ok()
        {}
    })
}
