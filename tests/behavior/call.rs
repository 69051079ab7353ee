//! Helpers that start calls, control their progress and check their outcomes.

use std::fmt::Debug;

use distlock::{LockError, LockGuard, LockRequest, LostReason};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::context::{LONG, TTL};

/// A call's *body*, which is the code that runs under the lock. All bodies use this boxed type, so
/// that the library's generic code is compiled only once.
pub(crate) type Work<'a> = BoxFuture<'a, Outcome>;
pub(crate) type Outcome = Result<u32, LockError>;

/// Returns a future to run under a lock. It yields once and then returns `value`.
pub(crate) fn returns(value: u32) -> Work<'static> {
    tokio::task::yield_now().map(move |()| Ok(value)).boxed()
}

/// Runs `work` as an idempotent call, the way an application would run a payment.
pub(crate) fn pay(request: LockRequest, work: Work<'_>) -> Work<'_> {
    request.idempotent(TTL).name("work").run(work).boxed()
}

/// Runs assertions while holding a lock. Panics if the call fails.
pub(crate) async fn under(request: LockRequest, work: impl Future<Output = ()>) {
    request
        .run(work.map(Ok::<(), LockError>).boxed_local())
        .boxed_local()
        .await
        .unwrap();
}

pub(crate) async fn hold(request: LockRequest) -> LockGuard {
    request.acquire().boxed().await.unwrap()
}

/// Spawns a task that waits for the lock. By the time this function returns, the task has joined
/// its lock manager's in-process queue.
pub(crate) async fn waiter(request: LockRequest) -> JoinHandle<LockGuard> {
    start(hold(request.wait(LONG)).boxed()).await
}

/// Spawns a call and yields, so that the call is polled for the first time.
pub(crate) async fn start<T: Send + 'static>(call: BoxFuture<'static, T>) -> JoinHandle<T> {
    let task = tokio::spawn(call);
    tokio::task::yield_now().await;
    task
}

/// Polls `call` until `event` completes. Panics if the call finishes first.
pub(crate) async fn poll_until(call: impl Future, event: impl Future) {
    tokio::select! {
        biased;
        _ = Box::pin(call) => panic!("the call has ended early"),
        _ = event => {}
    }
}

/// Asserts that the lock is busy, and returns its current holder.
pub(crate) async fn refused(request: LockRequest) -> String {
    match request.acquire().boxed().await {
        Err(LockError::Busy { holder, .. }) => holder,
        other => panic!("not busy, but {other:?}"),
    }
}

#[track_caller]
pub(crate) fn lost<T: Debug>(outcome: Result<T, LockError>) -> LostReason {
    match outcome {
        Err(LockError::Lost { reason, .. }) => reason,
        other => panic!("not lost, but {other:?}"),
    }
}

/// Controls the code that runs under a lock, which keeps running until the test lets it finish.
#[derive(Clone, Default)]
pub(crate) struct Body {
    has_started: watch::Sender<bool>,
    may_finish: watch::Sender<bool>,
}

impl Body {
    pub(crate) fn returns(&self, value: u32) -> Work<'static> {
        let body = self.clone();
        Box::pin(async move {
            let mut may_finish = body.may_finish.subscribe();
            body.has_started.send_replace(true);
            may_finish.wait_for(|may| *may).await.unwrap();
            Ok(value)
        })
    }

    pub(crate) async fn started(&self) {
        self.has_started
            .subscribe()
            .wait_for(|has| *has)
            .await
            .unwrap();
    }

    pub(crate) fn is_running(&self) -> bool {
        self.may_finish.receiver_count() > 0
    }

    pub(crate) fn finish(&self) {
        self.may_finish.send_replace(true);
    }
}

/// A call that is running in its own task and holds its lock. Its body has started, and returns 7
/// once the test lets it finish.
pub(crate) struct Call {
    pub(crate) body: Body,
    task: JoinHandle<Outcome>,
}

impl Call {
    pub(crate) async fn start(request: LockRequest) -> Call {
        Call::of(|work| request.run(work).boxed()).await
    }

    pub(crate) async fn idempotent(request: LockRequest) -> Call {
        Call::of(|work| pay(request, work)).await
    }

    pub(crate) async fn of(call: impl FnOnce(Work<'static>) -> Work<'static>) -> Call {
        let body = Body::default();
        let mut task = tokio::spawn(call(body.returns(7)));
        tokio::select! {
            biased;
            () = body.started() => Call { body, task },
            outcome = &mut task => panic!("the body didn't start: {outcome:?}"),
        }
    }

    pub(crate) async fn ended(self) -> Outcome {
        let outcome = self.task.await.unwrap();
        assert!(
            !self.body.is_running(),
            "the call returned before its body was dropped"
        );
        outcome
    }

    pub(crate) async fn finish(self) -> Outcome {
        self.body.finish();
        self.ended().await
    }
}

/// Combines the `mode` and `permits` options in one value, for table-driven tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Plain,
    Write,
    Read,
    Permits(u32),
}

impl Mode {
    pub(crate) const ALL: [Mode; 4] = [Mode::Plain, Mode::Write, Mode::Read, Mode::Permits(2)];

    pub(crate) fn of(self, request: LockRequest) -> LockRequest {
        match self {
            Mode::Plain => request,
            Mode::Write => request.mode(distlock::Mode::Write),
            Mode::Read => request.mode(distlock::Mode::Read),
            Mode::Permits(permits) => request.permits(permits),
        }
    }

    pub(crate) fn is_shared(self) -> bool {
        matches!(self, Mode::Read | Mode::Permits(_))
    }
}

/// Configures how a request handles a busy lock: with `wait` if `turn` is even, and with `retry` if
/// it is odd.
pub(crate) fn wait_or_retry(request: LockRequest, turn: usize) -> LockRequest {
    if turn.is_multiple_of(2) {
        request.wait(LONG)
    } else {
        request.retry(u32::MAX)
    }
}
