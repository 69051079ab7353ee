//! The state that determines whether a dropped future keeps running in a task. `manager/finish.rs`
//! spawns that task.
//!
//! A call with `on_drop = finish` shares this state with its function and its gates. A
//! `finish_on_drop` future doesn't have its own function, so the calls inside it look up its state
//! through `finishers.rs`.

use std::any::{Any, type_name};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use pin_project_lite::pin_project;

use super::plain_functions::PlainFunctions;
use crate::base::clock::Time;
use crate::base::sync::{Mutex, MutexGuard};

/// A shared handle that tracks whether a call's function has started.
#[derive(Clone, Debug, Default)]
pub struct Started(Arc<StartState>);

#[derive(Debug, Default)]
struct StartState {
    /// The type name of the body, which is set when the body is first polled.
    function: OnceLock<&'static str>,
    /// Whether `recover` has started and the call hasn't acted on its answer yet.
    is_recovering: AtomicBool,
    /// Whether the caller has dropped the call.
    is_detached: AtomicBool,
    has_ended: AtomicBool,
    /// The shutdowns that have to wait for a `finish_on_drop` future. This is `None` for a call,
    /// because a shutdown always waits for calls.
    delays: Option<Mutex<Vec<ShutdownDelay>>>,
    /// The functions that protect a `finish_on_drop` future only while they run.
    plain_functions: Mutex<PlainFunctions>,
}

/// Delays the shutdown of one lock manager until this value is dropped.
#[derive(Debug)]
struct ShutdownDelay {
    engine: u64,
    _active_call: Box<dyn Any + Send>,
}

impl Started {
    /// Creates two handles that share the same state.
    ///
    /// Pass one handle to `finish_on_drop`, and call [`mark`](Self::mark) on the other to wrap the
    /// function's body.
    pub fn pair() -> (Started, Started) {
        let started = Started::default();
        (started.clone(), started)
    }

    /// Creates the state for a `finish_on_drop` future.
    #[cfg(feature = "idempotent")]
    pub(crate) fn of_whole_future() -> Started {
        Started(Arc::new(StartState {
            delays: Some(Mutex::default()),
            ..StartState::default()
        }))
    }

    pub(super) fn is_of_whole_future(&self) -> bool {
        self.0.delays.is_some()
    }

    pub(super) fn is(&self, other: &Started) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(super) fn plain_functions(&self) -> MutexGuard<'_, PlainFunctions> {
        self.0.plain_functions.lock()
    }

    /// Records that a `function` which saves a result has started inside this `finish_on_drop`
    /// future, under a lock from `engine`.
    ///
    /// To make a shutdown of `engine` wait for the future, this stores the guard that `active_call`
    /// returns.
    pub(super) fn begin_inside<A: Any + Send>(
        &self,
        function: &'static str,
        engine: u64,
        active_call: impl FnOnce() -> A,
    ) {
        let Some(delays) = &self.0.delays else { return };
        self.0.function.get_or_init(|| function);

        if !self.delays_shutdown(engine) {
            let delay = ShutdownDelay {
                engine,
                _active_call: Box::new(active_call()),
            };
            delays.lock().push(delay);
        }
    }

    /// Returns whether a shutdown of `engine` has to wait for this `finish_on_drop` future.
    pub(in crate::call) fn delays_shutdown(&self, engine: u64) -> bool {
        let delays = self.0.delays.as_ref();
        delays.is_some_and(|delays| delays.lock().iter().any(|delay| delay.engine == engine))
    }

    /// Wraps `body` so that its first poll marks the function as started.
    pub fn mark<F>(self, body: F) -> Tracked<F> {
        Tracked {
            body,
            function: type_name::<F>(),
            started: self,
        }
    }

    /// Like [`mark`](Self::mark), but the log names the body's own type rather than the box.
    pub(crate) fn mark_boxed<F>(self, body: Pin<Box<F>>) -> Tracked<Pin<Box<F>>> {
        Tracked {
            function: type_name::<F>(),
            ..self.mark(body)
        }
    }

    /// Returns whether the call must keep running if it is dropped now.
    pub(crate) fn must_finish(&self) -> bool {
        self.runs_to_completion() || self.has_plain_function()
    }

    /// Returns whether work has started that protects the whole call or future.
    pub(super) fn runs_to_completion(&self) -> bool {
        self.0.function.get().is_some() || self.0.is_recovering.load(Ordering::Relaxed)
    }

    fn has_plain_function(&self) -> bool {
        self.is_of_whole_future() && !self.plain_functions().is_empty()
    }

    #[cfg(feature = "idempotent")]
    pub(in crate::call) fn set_recovering(&self, is_recovering: bool) {
        self.0.is_recovering.store(is_recovering, Ordering::Relaxed);
    }

    pub(crate) fn detach(&self) {
        self.0.is_detached.store(true, Ordering::Relaxed);
        self.plain_functions().dropped = Some(Time::now());
    }

    #[cfg(feature = "idempotent")]
    pub(in crate::call) fn is_detached(&self) -> bool {
        self.0.is_detached.load(Ordering::Relaxed)
    }

    pub(crate) fn end(&self) {
        self.0.has_ended.store(true, Ordering::Relaxed);

        if let Some(delays) = &self.0.delays {
            // Dropping the delays wakes any waiting shutdown, which must not happen while the mutex
            // is locked.
            let ended = std::mem::take(&mut *delays.lock());
            drop(ended);
        }
    }

    /// Returns the type name of the body, if the body has started but not finished.
    pub(crate) fn running(&self) -> Option<&'static str> {
        if self.0.has_ended.load(Ordering::Relaxed) {
            return None;
        }
        self.0.function.get().copied()
    }
}

pin_project! {
    /// A future that wraps a function's body and records when it starts and finishes.
    ///
    /// Returned by [`Started::mark`].
    pub struct Tracked<F> {
        #[pin]
        body: F,
        function: &'static str,
        started: Started,
    }
}

impl<F: Future> Future for Tracked<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        this.started.0.function.get_or_init(|| this.function);
        let output = ready!(this.body.poll(cx));
        this.started.end();
        Poll::Ready(output)
    }
}
