//! Passes the runs of a job from its schedule, which is compiled once, to its function.
//!
//! A trait object in the schedule would have to be `Send` for all functions, or for none. So the schedule awaits a stand-in, and the function
//! is polled right after that, inside the same locks.

use std::future::poll_fn;
use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use tracing::Span;

use super::JobRun;
use crate::LockError;
use crate::call::HeldLocks;
use crate::events::contained;
use crate::lease::Retention;
use crate::sync::Mutex;

/// The text of the function's error, if it has one.
type Ended = Result<(), String>;

#[derive(Clone, Default)]
pub(super) struct Relay(Arc<Mutex<Step>>);

#[derive(Default)]
enum Step {
    #[default]
    Idle,
    Start(JobRun, Scope),
    /// The locks were checked just now.
    Poll,
    Pending,
    Ended(Ended),
}

struct Scope {
    locks: HeldLocks,
    span: Span,
    /// A run that is stopped keeps its locks until its function is dropped.
    _retentions: Vec<Retention>,
}

impl Relay {
    /// Stands in for one run of the function. If this is dropped, so is that.
    pub(super) async fn run(&self, run: JobRun) -> Ended {
        let (locks, _stops) = (HeldLocks::of_this_task(), Stops(self));
        self.set(Step::Start(run, Scope { _retentions: locks.retain(), locks, span: Span::current() }));
        poll_fn(|_| {
            match self.take() {
                Step::Ended(ended) => return Poll::Ready(ended),
                Step::Pending => self.set(Step::Poll),
                step => self.set(step),
            }
            Poll::Pending
        })
        .await
    }

    fn take(&self) -> Step {
        take(&mut *self.0.lock())
    }

    fn set(&self, step: Step) {
        drop(self.take());
        *self.0.lock() = step;
    }
}

struct Stops<'a>(&'a Relay);

impl Drop for Stops<'_> {
    fn drop(&mut self) {
        self.0.set(Step::Idle);
    }
}

/// A job without its function.
pub(crate) struct Scheduler {
    scope: Option<Scope>,
    relay: Relay,
    schedule: BoxFuture<'static, Result<(), LockError>>,
}

impl Scheduler {
    pub(super) fn of(relay: Relay, schedule: BoxFuture<'static, Result<(), LockError>>) -> Scheduler {
        Scheduler { scope: None, relay, schedule }
    }

    pub(crate) fn run<F: Future>(
        self,
        start: impl FnMut(JobRun) -> F,
        ended: fn(F::Output) -> Ended,
    ) -> impl Future<Output = Result<(), LockError>> {
        // One value, so that the function is dropped before its locks are released.
        let mut job = (Function { running: None, start, ended }, self);
        poll_fn(move |cx| {
            let (function, scheduler) = &mut job;
            scheduler.poll(function, cx)
        })
    }

    fn poll(&mut self, function: &mut dyn Work, cx: &mut Context<'_>) -> Poll<Result<(), LockError>> {
        loop {
            let polled = self.schedule.as_mut().poll(cx);
            let run = match self.relay.take() {
                Step::Poll => None,
                Step::Start(run, scope) => {
                    self.stop(function);
                    self.scope = Some(scope);
                    Some(run)
                }
                Step::Idle => {
                    self.stop(function);
                    return polled;
                }
                step => {
                    self.relay.set(step);
                    return polled;
                }
            };
            let Some(Scope { locks, span, .. }) = &self.scope else { return polled };
            let ran = span.in_scope(|| locks.in_scope(|| contained(|| function.poll(run, cx))));
            let Poll::Ready(ended) = ran.unwrap_or_else(|panic| Poll::Ready(Err(format!("panicked: {panic}")))) else {
                self.relay.set(Step::Pending);
                return polled;
            };
            self.stop(function);
            self.relay.set(Step::Ended(ended));
        }
    }

    fn stop(&mut self, function: &mut dyn Work) {
        function.stop();
        self.scope = None;
    }
}

trait Work {
    /// With a `run`, this begins anew.
    fn poll(&mut self, run: Option<JobRun>, cx: &mut Context<'_>) -> Poll<Ended>;

    fn stop(&mut self);
}

struct Function<S, F: Future> {
    running: Option<Pin<Box<F>>>,
    start: S,
    ended: fn(F::Output) -> Ended,
}

impl<S: FnMut(JobRun) -> F, F: Future> Work for Function<S, F> {
    fn poll(&mut self, run: Option<JobRun>, cx: &mut Context<'_>) -> Poll<Ended> {
        if let Some(run) = run {
            self.running = Some(Box::pin((self.start)(run)));
        }
        self.running.as_mut().map_or(Poll::Pending, |running| running.as_mut().poll(cx).map(self.ended))
    }

    fn stop(&mut self) {
        self.running = None;
    }
}
