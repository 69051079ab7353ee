//! Calls a job's function on behalf of the job's loop.
//!
//! The loop is compiled once and boxed, so it can't own the function, which may borrow or may not
//! be `Send`. Instead, the job's future holds the two side by side, and they exchange [`Messages`]
//! through a [`Mailbox`]. Each time the future is polled, it polls the loop, and then looks at the
//! loop's request:
//!
//! | Request | When the loop makes it | What the job's future does |
//! |---|---|---|
//! | None | It isn't running the function | Returns `Pending` |
//! | `Poll` | [`Mailbox::call`] is polled | Polls the function. If that returns, posts its result and polls the loop again |
//! | `Stop` | [`Mailbox::call`] is dropped early | Drops the function's future, and polls the loop again |
//!
//! # Invariants
//!
//! - The function is polled only right after the job's lock has polled [`Mailbox::call`]. It
//!   therefore has the same checks of its lease as any locked function.
//! - The function's future is dropped before its locks are released, because both requests hold a
//!   [`Retention`] on the locks. The loop also awaits [`Mailbox::stopped`] before it saves anything.

use std::future::poll_fn;
use std::mem::DropGuard;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use futures_util::future::BoxFuture;
use pin_project_lite::pin_project;
use tracing::Span;

use super::JobRun;
use crate::base::sync::Mutex;
use crate::call::{HeldLocks, Started, finishers};
use crate::events::contained;
use crate::lease::Retention;
use crate::{Lease, LockError};

/// The loop's handle to the job's function.
#[derive(Clone, Default)]
pub(super) struct Mailbox(Arc<Mutex<Messages>>);

#[derive(Default)]
struct Messages {
    /// The message from the loop.
    request: Option<Request>,
    /// The message to the loop, after the function has returned or panicked.
    result: Option<Result<(), String>>,
}

/// A request from the loop, with the waker of the future that waits for the reply.
enum Request {
    /// Poll the function, and call it first if it isn't running.
    Poll(Arc<Invocation>, Waker),
    /// Drop the function's future, because the run was cancelled.
    Stop(Arc<Invocation>, Waker),
}

/// The argument and the surroundings of one call of the function.
struct Invocation {
    run: JobRun,
    locks: HeldLocks,
    _retentions: Vec<Retention>,
    span: Span,
    /// No caller can cancel a job, so its function is polled as a finisher (a future that keeps
    /// running if its caller goes away). Locked functions inside the job can then run to completion
    /// even if they borrow their arguments.
    finisher: Started,
}

impl Mailbox {
    /// Calls the function in `span`, under the `outer` lock and the lock of `run`. Converts any
    /// panic into an error.
    ///
    /// After dropping the returned future, await [`stopped`](Self::stopped).
    pub(super) async fn call(&self, run: JobRun, outer: &Lease, span: Span) -> Result<(), String> {
        let locks = HeldLocks::new(vec![outer.clone(), run.lease.clone()]);
        let invocation = Arc::new(Invocation {
            run,
            _retentions: locks.retain(),
            locks,
            span,
            finisher: Started::default(),
        });

        // The function has to be stopped if the loop drops this call.
        let stop = DropGuard::new(invocation.clone(), |invocation| {
            *self.0.lock() = Messages {
                request: Some(Request::Stop(invocation, Waker::noop().clone())),
                result: None,
            };
        });
        let result = poll_fn(|cx| {
            let mut messages = self.0.lock();
            if let Some(result) = messages.result.take() {
                return Poll::Ready(result);
            }

            messages.request = Some(Request::Poll(invocation.clone(), cx.waker().clone()));
            Poll::Pending
        })
        .await;

        DropGuard::dismiss(stop);
        result
    }

    /// Returns whether the function has returned a result that [`call`](Self::call) hasn't seen
    /// yet.
    pub(super) fn has_returned(&self) -> bool {
        self.0.lock().result.is_some()
    }

    /// Waits until the future of a cancelled run has been dropped.
    pub(super) async fn stopped(&self) {
        poll_fn(|cx| match &mut self.0.lock().request {
            Some(Request::Stop(_, waker)) => {
                waker.clone_from(cx.waker());
                Poll::Pending
            }
            _ => Poll::Ready(()),
        })
        .await;
    }
}

/// A job's loop, which hasn't been given its function yet.
pub(crate) struct JobLoop {
    pub(super) steps: BoxFuture<'static, Result<(), LockError>>,
    pub(super) mailbox: Mailbox,
}

impl JobLoop {
    /// Runs the loop. For each run, `start` creates a future and `of_run` converts its output.
    /// If the run fails, a message from `error_text` replaces the one from `of_run`.
    pub(crate) fn run<W, F, T>(
        self,
        start: W,
        of_run: OfRun<T>,
        error_text: ErrorText<T>,
    ) -> JobFuture<W, F, T> {
        JobFuture {
            function: Function {
                running: None,
                start,
                of_run,
                error_text,
            },
            job_loop: self,
        }
    }

    #[inline(never)]
    fn poll(&mut self, work: &mut dyn Work, cx: &mut Context<'_>) -> Poll<Result<(), LockError>> {
        loop {
            if let Poll::Ready(ended) = self.steps.as_mut().poll(cx) {
                return Poll::Ready(ended);
            }

            let request = self.mailbox.0.lock().request.take();
            let waker = match request {
                Some(Request::Poll(invocation, waker)) => {
                    let result = ready!(invocation.poll(work, &mut Context::from_waker(&waker)));
                    self.mailbox.0.lock().result = Some(result);
                    waker
                }
                Some(Request::Stop(_retains_the_locks, waker)) => {
                    // The run has its outcome already, so a destructor's panic changes nothing.
                    let _ = contained(|| work.stop());
                    waker
                }
                None => return Poll::Pending,
            };

            // The task itself needs no wake-up, because we are about to poll the loop again.
            if !waker.will_wake(cx.waker()) {
                waker.wake();
            }
        }
    }
}

impl Invocation {
    fn poll(&self, work: &mut dyn Work, cx: &mut Context<'_>) -> Poll<Result<(), String>> {
        let poll = || {
            contained(|| finishers::poll_in(&self.finisher, || work.poll(&self.run, cx)))
                .unwrap_or_else(|panic| Poll::Ready(Err(format!("panicked: {panic}"))))
        };
        self.locks.in_scope(|| self.span.in_scope(poll))
    }
}

// Only the rest of this file is compiled for each job.

/// Converts the output of a job's function into the result of its run.
type OfRun<T> = fn(T) -> Result<(), String>;

/// Formats the error in a function's output, using traits that only the attribute can detect.
type ErrorText<T> = fn(&T) -> Option<String>;

pin_project! {
    /// The future of a job. It is `Send` if the job's closure and the closure's futures are.
    pub(crate) struct JobFuture<W, F, T> {
        // Fields are dropped in declaration order, so a run is dropped before its locks are
        // released.
        function: Function<W, F, T>,
        job_loop: JobLoop,
    }
}

impl<W: FnMut(JobRun) -> F, F: Future<Output = T>, T> Future for JobFuture<W, F, T> {
    type Output = Result<(), LockError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        this.job_loop.poll(this.function, cx)
    }
}

/// A job's function, with its type erased.
trait Work {
    /// Polls the function's future, and calls the function with `run` first if there is none. Drops
    /// the future if it completes or panics.
    fn poll(&mut self, run: &JobRun, cx: &mut Context<'_>) -> Poll<Result<(), String>>;

    /// Drops the function's future.
    fn stop(&mut self);
}

struct Function<W, F, T> {
    running: Option<Pin<Box<F>>>,
    start: W,
    of_run: OfRun<T>,
    error_text: ErrorText<T>,
}

impl<W: FnMut(JobRun) -> F, F: Future<Output = T>, T> Work for Function<W, F, T> {
    fn poll(&mut self, run: &JobRun, cx: &mut Context<'_>) -> Poll<Result<(), String>> {
        // Move the future out of `self` while polling it, so that unwinding drops it.
        let start = || Box::pin((self.start)(run.clone()));
        let mut running = self.running.take().unwrap_or_else(start);

        let polled = running.as_mut().poll(cx);
        self.running = polled.is_pending().then_some(running);

        let output = ready!(polled);
        let text = (self.error_text)(&output);
        Poll::Ready((self.of_run)(output).map_err(|plain| text.unwrap_or(plain)))
    }

    fn stop(&mut self) {
        self.running = None;
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use futures_util::StreamExt;
    use futures_util::stream::FuturesUnordered;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::base::erased::boxed;

    const RUN_TIME: Duration = Duration::from_secs(1);

    /// Polls `future` with its own waker, and only after that waker was woken.
    async fn when_woken<F: Future>(future: F) -> F::Output {
        let mut futures = FuturesUnordered::from_iter([future]);
        futures.next().await.unwrap()
    }

    async fn call(mailbox: &Mailbox) -> Result<(), String> {
        let run = JobRun {
            due: UNIX_EPOCH,
            attempt: 1,
            is_triggered: false,
            lease: Lease::none(),
        };
        mailbox.call(run, &Lease::none(), Span::none()).await
    }

    #[tokio::test(start_paused = true)]
    async fn the_loop_is_woken_after_a_result_or_a_stop() {
        let mailbox = Mailbox::default();
        let job_loop = JobLoop {
            mailbox: mailbox.clone(),
            steps: boxed(async move {
                when_woken(call(&mailbox)).await.unwrap();

                timeout(RUN_TIME / 2, call(&mailbox)).await.unwrap_err();
                when_woken(mailbox.stopped()).await;
                Ok(())
            }),
        };

        let job = job_loop.run(|_| sleep(RUN_TIME), Ok, |()| None);
        let ended = timeout(RUN_TIME * 10, job).await;
        ended.expect("the loop wasn't woken").unwrap();
    }
}
