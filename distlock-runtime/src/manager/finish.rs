//! `on_drop = finish`: a call runs in its caller's task, and moves to a task of its own only if it
//! is dropped.

use std::marker::PhantomData;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use pin_project_lite::pin_project;
use tokio::runtime::Handle;
use tracing::instrument::WithSubscriber;
use tracing::{Dispatch, Instrument, Span};

use super::{LockManager, scope};
use crate::call::HeldLocks;
use crate::{events, task};

/// Lets `call` run to its end if it is dropped after its function has `started`.
pub fn finish_on_drop<F: Future + Send + 'static>(
    started: Started,
    call: F,
) -> Finishing<F, F::Output> {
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
    /// It is as unwind-safe as the call.
    call: PhantomData<Box<F>>,
}

impl<F, T> Future for Finishing<F, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        self.erased.poll(cx)
    }
}

/// All functions with the same return type share its code.
struct Erased<T> {
    call: Option<BoxFuture<'static, T>>,
    started: Started,
    /// Set once the function has started. A drop happens outside of the caller's scopes, so this is
    /// captured in a poll.
    caller: Option<Caller>,
    detach: fn(Caller, BoxFuture<'static, T>),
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
            if self.started.0.load(Ordering::Relaxed) {
                self.caller.get_or_insert_with(Caller::current);
            }
        }
        polled
    }
}

impl<T> Drop for Erased<T> {
    fn drop(&mut self) {
        if let (Some(call), Some(caller)) = (self.call.take(), self.caller.take()) {
            (self.detach)(caller, call);
        }
    }
}

/// What a detached call keeps of its caller.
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
            manager: scope::manager().ok(),
            locks: HeldLocks::of_this_task(),
        }
    }

    fn detach<T: 'static>(self, call: BoxFuture<'static, T>) {
        self.spawn(Box::pin(call.map(drop)));
    }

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

/// Whether the function of a call has started.
#[derive(Debug)]
pub struct Started(Arc<AtomicBool>);

impl Started {
    /// Returns two handles: one for [`finish_on_drop`], and one to [`mark`](Self::mark) the
    /// function.
    pub fn pair() -> (Started, Started) {
        let started = Started(Arc::default());
        (Started(started.0.clone()), started)
    }

    /// Marks the future whose first poll is the start.
    pub fn mark<F>(self, body: F) -> Marked<F> {
        Marked {
            body,
            started: self,
        }
    }
}

pin_project! {
    /// The future of [`Started::mark`].
    pub struct Marked<F> {
        #[pin]
        body: F,
        started: Started,
    }
}

impl<F: Future> Future for Marked<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        self.started.0.store(true, Ordering::Relaxed);
        self.project().body.poll(cx)
    }
}
