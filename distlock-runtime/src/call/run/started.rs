//! The state that a call with `on_drop = finish` shares with its function and its gates. It decides
//! whether a dropped call goes on in a task, which `manager/finish.rs` spawns.

use std::any::type_name;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use pin_project_lite::pin_project;

/// A handle to the state that says whether the function of a call has started.
#[derive(Clone, Debug, Default)]
pub struct Started(Arc<Progress>);

#[derive(Debug, Default)]
struct Progress {
    /// The type name of the body. It is set at the body's first poll.
    function: OnceLock<&'static str>,
    /// Whether `recover` has begun, and its answer hasn't been acted on yet.
    is_recovering: AtomicBool,
    /// Whether the caller has dropped the call.
    is_detached: AtomicBool,
    has_ended: AtomicBool,
}

impl Started {
    /// Returns two handles: one for `finish_on_drop`, and one to [`mark`](Self::mark) the function.
    pub fn pair() -> (Started, Started) {
        let started = Started::default();
        (started.clone(), started)
    }

    /// Wraps `body`, so that its first poll sets the flag.
    pub fn mark<F>(self, body: F) -> Tracked<F> {
        Tracked {
            body,
            started: self,
        }
    }

    /// Returns whether the call has to go on if it is dropped now.
    pub(crate) fn must_finish(&self) -> bool {
        self.0.function.get().is_some() || self.0.is_recovering.load(Ordering::Relaxed)
    }

    #[cfg(feature = "idempotent")]
    pub(in crate::call) fn set_recovering(&self, is_recovering: bool) {
        self.0.is_recovering.store(is_recovering, Ordering::Relaxed);
    }

    pub(crate) fn detach(&self) {
        self.0.is_detached.store(true, Ordering::Relaxed);
    }

    #[cfg(feature = "idempotent")]
    pub(in crate::call) fn is_detached(&self) -> bool {
        self.0.is_detached.load(Ordering::Relaxed)
    }

    pub(crate) fn end(&self) {
        self.0.has_ended.store(true, Ordering::Relaxed);
    }

    /// Returns the type name of the body, if that has started and not ended.
    pub(crate) fn running(&self) -> Option<&'static str> {
        let has_ended = self.0.has_ended.load(Ordering::Relaxed);
        self.0.function.get().copied().filter(|_| !has_ended)
    }
}

pin_project! {
    /// A function's body that records its start and its end. [`Started::mark`] returns it.
    pub struct Tracked<F> {
        #[pin]
        body: F,
        started: Started,
    }
}

impl<F: Future> Future for Tracked<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        this.started.0.function.get_or_init(type_name::<F>);
        let output = ready!(this.body.poll(cx));
        this.started.end();
        Poll::Ready(output)
    }
}
