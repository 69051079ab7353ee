use std::panic::UnwindSafe;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use pin_project_lite::pin_project;
use tracing::Span;

use super::acquire::acquire;
use super::claim::NoLock;
use super::engine::Engine;
use super::frames::Polling;
use super::guard::LockGuard;
use super::outcome::Fallback;
use super::release::NotReleased;
use crate::lease::Lease;
use crate::request::Acquisition;
use crate::{LockError, OnLost, events};

/// Where a function finds its lease once it runs.
pub(crate) type LeaseCell = Arc<OnceLock<Lease>>;

/// A call that can be made.
pub(crate) struct Prepared {
    pub(crate) engine: Arc<Engine>,
    pub(crate) acquisition: Acquisition,
    pub(crate) lease: Option<LeaseCell>,
}

/// Runs `body` under the lock that `prepare` describes, and settles by `settle` what comes of it. It is asked at the first
/// poll, since only there is it known which manager is in scope.
pub(crate) fn run<F: Future, G>(
    prepare: impl FnOnce() -> Result<Prepared, LockError>,
    body: F,
    settle: Fallback<F::Output, G>,
) -> impl Future<Output = F::Output> {
    // A debug build copies a future onto the stack at every step that hands it on. Each nested call would multiply that.
    #[cfg(debug_assertions)]
    let body = Box::pin(body);
    begin(prepare, body, settle, acquire, free)
}

/// The same, with the steps that talk to the store.
pub(super) fn begin<
    F: Future,
    G,
    A: Future<Output = Result<LockGuard, NoLock>>,
    R: Future<Output = Result<(), LockError>>,
>(
    prepare: impl FnOnce() -> Result<Prepared, LockError>,
    body: F,
    settle: Fallback<F::Output, G>,
    acquire: fn(Arc<Engine>, Acquisition) -> A,
    free: fn(LockGuard) -> R,
) -> impl Future<Output = F::Output> {
    let phase = Phase::Preparing { prepare: Some(prepare) };
    Run {
        body: Some(body),
        phase,
        span: Span::none(),
        part: Span::none(),
        lease: None,
        settle: Some(settle),
        acquire,
        free,
    }
}

/// A panic in the middle of a call leaves nothing half done: what is ours is freed on the way. So it is for the user's
/// own parts to say, as it is without the lock.
impl<F: Future + UnwindSafe, P, A, G: UnwindSafe, R> UnwindSafe for Run<F, P, A, G, R> {}

/// Releases the lock of a function that has ended. Fails if the lock was lost before, and the function should have been stopped.
pub(super) async fn free(mut guard: LockGuard) -> Result<(), LockError> {
    let release = guard.lease().request().terms.release;
    let lost = guard.free(release).await.err().and_then(NotReleased::lost);
    let lease = guard.lease();
    match lost.filter(|_| lease.request().terms.on_lost == OnLost::Cancel) {
        Some(reason) => Err(lease.lost_error(reason)),
        None => Ok(()),
    }
}

pin_project! {
    /// A call under a lock: acquire, hold, release.
    ///
    /// This is no async function, since that would store the body twice, as its argument and as what it awaits,
    /// and a body can be large.
    struct Run<F: Future, P, A, G, R> {
        // Before the phase, which has the guard: fields are dropped in this order, and the lock is freed after the body
        // is gone.
        #[pin]
        body: Option<F>,
        #[pin]
        phase: Phase<P, A, R, F::Output>,
        // The call's span, and of that the part that is under way.
        span: Span,
        part: Span,
        lease: Option<LeaseCell>,
        settle: Option<Fallback<F::Output, G>>,
        acquire: fn(Arc<Engine>, Acquisition) -> A,
        free: fn(LockGuard) -> R,
    }
}

pin_project! {
    #[project = PhaseProjection]
    enum Phase<P, A, R, T> {
        Preparing { prepare: Option<P> },
        Refused { error: Option<LockError> },
        Acquiring { #[pin] acquiring: A, acquisition: Acquisition },
        Holding { guard: Running },
        Releasing { #[pin] releasing: R, returned: Option<T> },
        Done,
    }
}

impl<F, P, A, G, R> Future for Run<F, P, A, G, R>
where
    F: Future,
    P: FnOnce() -> Result<Prepared, LockError>,
    A: Future<Output = Result<LockGuard, NoLock>>,
    R: Future<Output = Result<(), LockError>>,
{
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let mut this = self.project();
        if let PhaseProjection::Preparing { prepare } = this.phase.as_mut().project() {
            let Some(prepare) = prepare.take() else { return Poll::Pending };
            match prepare() {
                Ok(Prepared { engine, acquisition, lease }) => {
                    let context = &acquisition.request.context;
                    (*this.span, *this.part, *this.lease) = (context.span.clone(), context.acquiring(), lease);
                    let acquiring = (this.acquire)(engine, acquisition.clone());
                    this.phase.set(Phase::Acquiring { acquiring, acquisition });
                }
                Err(error) => this.phase.set(Phase::Refused { error: Some(error) }),
            }
        }
        let _in_span = this.span.enter();
        let mut judged = false;
        let ended = loop {
            // Each arm sets the next phase by itself: what is moved then is as large as that, and not as the largest.
            match this.phase.as_mut().project() {
                PhaseProjection::Refused { error } => {
                    let Some(error) = error.take() else { return Poll::Pending };
                    break Ended::Failed(error);
                }
                PhaseProjection::Acquiring { acquiring, acquisition } => {
                    let acquired = ready!(this.part.in_scope(|| acquiring.poll(cx)));
                    match acquired.and_then(|guard| begin_to_hold(guard, this.lease.as_ref(), this.part)) {
                        Ok(guard) => this.phase.set(Phase::Holding { guard: Running(Some(guard)) }),
                        Err(NoLock::Failed(error)) => break Ended::Failed(error),
                        Err(NoLock::Done(saved)) => break Ended::Replayed(saved, acquisition.clone()),
                    }
                    judged = true;
                }
                PhaseProjection::Holding { guard } => {
                    match ready!(this.part.in_scope(|| poll_holding(guard, this.body.as_mut(), judged, cx))) {
                        Ok((mut guard, returned)) => {
                            *this.part = Span::none();
                            guard.save(this.settle.as_ref().and_then(|settle| settle.save(&returned, guard.lease())));
                            this.phase
                                .set(Phase::Releasing { releasing: (this.free)(guard), returned: Some(returned) });
                        }
                        Err(error) => break Ended::Failed(error),
                    }
                }
                PhaseProjection::Releasing { releasing, returned } => {
                    let released = ready!(releasing.poll(cx));
                    let Some(returned) = returned.take() else { return Poll::Pending };
                    break Ended::Returned(returned, released);
                }
                // It was polled after its end, or after it panicked: a mistake of the caller's, but none to panic for.
                PhaseProjection::Preparing { .. } | PhaseProjection::Done => {
                    events::polled_after_its_end();
                    return Poll::Pending;
                }
            }
        };
        this.body.set(None);
        this.phase.set(Phase::Done);
        *this.part = Span::none();
        this.settle.take().map_or(Poll::Pending, |settle| Poll::Ready(ended.settle(settle)))
    }
}

/// The guard of a function that has started. It is taken out when the function ends, is stopped or panics.
struct Running(Option<LockGuard>);

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(lease) = self.0.as_ref().map(LockGuard::lease)
            && lease.request().terms.idempotent.is_some()
            && lease.is_held()
        {
            // The caller may be unwinding, and a second panic would abort the process.
            let _ = events::contained(|| lease.acquisition().reporter().dropped());
        }
    }
}

enum Ended<T> {
    /// With how the lock was lost, if it was.
    Returned(T, Result<(), LockError>),
    Replayed(Arc<str>, Acquisition),
    Failed(LockError),
}

impl<T> Ended<T> {
    fn settle<G>(self, settle: Fallback<T, G>) -> T {
        settle.note_replay(false);
        match self {
            Ended::Returned(returned, Ok(())) => returned,
            Ended::Returned(returned, Err(lost)) => settle.lost(returned, lost),
            Ended::Replayed(saved, acquisition) => {
                let replayed = settle.replay(&saved, &acquisition.request);
                settle.note_replay(replayed.is_ok());
                acquisition.reporter().replayed(replayed.as_ref().err());
                replayed.unwrap_or_else(|error| settle.failed(error))
            }
            Ended::Failed(error) => settle.failed(error),
        }
    }
}

/// Gets ready for the function. None begins under a lock that is lost by now, also if losses don't stop it.
fn begin_to_hold(guard: LockGuard, cell: Option<&LeaseCell>, part: &mut Span) -> Result<LockGuard, NoLock> {
    if let Some(cell) = cell {
        // It is empty: a call gets its lock once.
        let _ = cell.set(guard.lease().clone());
    }
    *part = guard.lease().request().context.holding();
    guard.lease().ensure_held()?;
    guard.engine().watchdog.hold_at_least(guard.lease());
    Ok(guard)
}

/// Polls the body while its lock is held. The guard comes back with what the body returned, after the body is gone.
fn poll_holding<F: Future>(
    Running(place): &mut Running,
    body: Pin<&mut Option<F>>,
    judged: bool,
    cx: &mut Context<'_>,
) -> Poll<Result<(LockGuard, F::Output), LockError>> {
    // Out of its place while the body is polled: if the body panics, the lock is released on the way.
    let Some(guard) = place.take() else { return Poll::Pending };
    let mut ending = EndsBody(body);
    match poll_body(&guard, ending.0.as_mut(), judged, cx) {
        Poll::Pending => {
            std::mem::forget(ending);
            *place = Some(guard);
            Poll::Pending
        }
        Poll::Ready(ended) => {
            drop(ending);
            Poll::Ready(ended.map(|returned| (guard, returned)))
        }
    }
}

/// Drops a body before its guard, also if the body panics.
struct EndsBody<'a, F>(Pin<&'a mut Option<F>>);

impl<F> Drop for EndsBody<'_, F> {
    fn drop(&mut self) {
        self.0.set(None);
    }
}

/// Polls the body if its lease is good. The lease is judged by the clock before every poll, unless that was done just now, so
/// that a process that was paused for longer than its lease does not take another step.
fn poll_body<F: Future>(
    guard: &LockGuard,
    body: Pin<&mut Option<F>>,
    judged: bool,
    cx: &mut Context<'_>,
) -> Poll<Result<F::Output, LockError>> {
    let lease = guard.lease();
    let cancels = lease.request().terms.on_lost == OnLost::Cancel;
    if !judged && let (Err(error), true) = (lease.ensure_held(), cancels) {
        return Poll::Ready(Err(error));
    }
    let Some(body) = body.as_pin_mut() else { return Poll::Pending };
    let polling = Polling::begin(lease);
    if let Poll::Ready(returned) = body.poll(cx) {
        return Poll::Ready(Ok(returned));
    }
    drop(polling);
    if cancels {
        lease.watch_body(cx.waker());
        // A loss before this line woke nobody.
        lease.ensure_held()?;
    }
    Poll::Pending
}

#[cfg(test)]
mod tests {
    use super::{acquire, begin, free};
    use crate::LockError;
    use crate::call::by_outcome;

    async fn body<const N: usize>() -> Result<usize, LockError> {
        let bytes = [1_u8; N];
        std::future::ready(()).await;
        Ok(bytes.len())
    }

    /// An async function would keep the body twice.
    #[test]
    fn a_call_keeps_its_body_once() {
        let growth = |body: usize, call: usize| call - body;
        let small = growth(
            size_of_val(&body::<100>()),
            size_of_val(&begin(|| unreachable!(), body::<100>(), by_outcome(), acquire, free)),
        );
        let large = growth(
            size_of_val(&body::<10_000>()),
            size_of_val(&begin(|| unreachable!(), body::<10_000>(), by_outcome(), acquire, free)),
        );
        // All but the padding after a body.
        assert!(large.abs_diff(small) < 16, "it grows by {small} and by {large} bytes");
    }
}
