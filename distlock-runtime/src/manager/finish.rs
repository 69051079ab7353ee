//! `on_drop = finish`: a call survives the drop of its future.
//!
//! The call is boxed and polled in its caller's task, so a call that isn't dropped spawns nothing.
//!
//! 1. `Tracked` wraps the function, and sets a shared flag at its first poll. The lock is held by
//!    then. The gate of an at-most-once call sets the flag while `recover` runs.
//! 2. When the call is pending and the flag is set, `Erased` captures the caller's context:
//!    runtime, span, subscriber, lock manager and held locks.
//! 3. If `Erased` is dropped while the flag is set, it spawns the call in that context. Otherwise
//!    the call is cancelled.
//! 4. If that runtime ends before the function does, `Interruption` logs an error.

use std::marker::PhantomData;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tracing::dispatcher::with_default;
use tracing::instrument::WithSubscriber;
use tracing::{Dispatch, Instrument, Span};

use super::{LockManager, scope};
use crate::call::{HeldLocks, Started};
use crate::{events, task};

/// Lets `call` run to its end if it is dropped after its function has `started`.
pub fn finish_on_drop<F>(started: Started, call: F) -> Finishing<F, F::Output>
where
    // The compiler quotes the line of a bound that fails, so that line has the advice.
    F: Future + Send + 'static, // Else write `on_drop = cancel`. `#[once]` defaults to `finish`.
{
    let erased = Erased {
        call: Some(Box::pin(call)),
        started,
        caller: None,
        detach: Caller::detach,
    };
    Finishing {
        erased: AssertUnwindSafe(erased),
        call: PhantomData,
    }
}

/// The future of [`finish_on_drop`]. It has no bounds, so that the compiler reports a missing one
/// once.
pub struct Finishing<F, T> {
    erased: AssertUnwindSafe<Erased<T>>,
    /// Makes this future as unwind-safe as the call.
    call: PhantomData<Box<F>>,
}

impl<F, T> Future for Finishing<F, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        self.erased.poll(cx)
    }
}

/// The state of `Finishing` without the call's type, so that all functions with the same return
/// type share one copy of the code.
struct Erased<T> {
    /// `None` after the call has ended, and during a poll.
    call: Option<BoxFuture<'static, T>>,
    started: Started,
    /// The caller's context, once the function has started. It is captured in a poll, because a
    /// drop happens outside of the caller's task-local scopes.
    caller: Option<Caller>,
    /// `Caller::detach`. That needs `T: 'static`, a bound that the `Drop` impl can't add.
    detach: fn(Caller, BoxFuture<'static, T>, Started),
}

impl<T> Erased<T> {
    #[inline(never)]
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<T> {
        // Taken out for the poll, so that a call that panics is dropped and not detached.
        let Some(mut call) = self.call.take() else {
            events::polled_after_its_end();
            return Poll::Pending;
        };
        let polled = call.as_mut().poll(cx);
        if polled.is_pending() {
            self.call = Some(call);
            if self.started.must_finish() {
                self.caller.get_or_insert_with(Caller::current);
            }
        }
        polled
    }
}

impl<T> Drop for Erased<T> {
    fn drop(&mut self) {
        if let (Some(call), Some(caller)) = (self.call.take(), self.caller.take())
            && self.started.must_finish()
        {
            self.started.detach();
            (self.detach)(caller, call, self.started.clone());
        }
    }
}

/// The context that a detached call inherits from its caller.
struct Caller {
    runtime: Option<Handle>,
    span: Span,
    subscriber: Dispatch,
    manager: Option<LockManager>,
    locks: HeldLocks,
}

impl Caller {
    fn current() -> Caller {
        Caller {
            runtime: Handle::try_current().ok(),
            span: Span::current(),
            subscriber: Dispatch::default(),
            manager: scope::manager(),
            locks: HeldLocks::of_this_task(),
        }
    }

    /// Spawns `call`, and discards its output.
    fn detach<T: 'static>(self, call: BoxFuture<'static, T>, started: Started) {
        let interruption = Interruption {
            started,
            subscriber: self.subscriber.clone(),
        };
        self.spawn(Box::pin(call.map(move |_| interruption.disarm())));
    }

    /// Runs `call` in this context: on the caller's runtime, or on a new thread if there was none.
    fn spawn(self, call: BoxFuture<'static, ()>) {
        let call = self.locks.lend_to(call);
        let call = async move {
            match self.manager {
                Some(manager) => manager.scope(call).await,
                None => call.await,
            }
        };
        let call = call.instrument(self.span).with_subscriber(self.subscriber);
        if let Some(runtime) = self.runtime {
            task::spawn_on(&runtime, call);
        } else {
            // If no thread can be started, the call is dropped as with `on_drop = cancel`.
            let _ = task::start("distlock-finish", call);
        }
    }
}

/// Logs an error if it is dropped while the function of a detached call is still running.
struct Interruption {
    started: Started,
    subscriber: Dispatch,
}

impl Interruption {
    /// Records that the call is over. Its function may have been stopped, which is logged elsewhere.
    fn disarm(self) {
        self.started.end();
    }
}

impl Drop for Interruption {
    fn drop(&mut self) {
        let Some(body) = self.started.running().filter(|_| !std::thread::panicking()) else {
            return;
        };
        // The body is a closure within the function.
        let function = body.replace("::{{closure}}", "");
        with_default(&self.subscriber, || events::runtime_ended(&function));
    }
}
