//! A call under a lock: acquire, hold, release. It sees the body through a trait object, so it is
//! compiled once, in this crate.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use pin_project_lite::pin_project;
use tracing::Span;

use super::acquire::acquire;
#[cfg(feature = "idempotent")]
use super::at_most_once::MarkedAttempt;
use super::claim::NoLock;
use super::engine::Engine;
use super::frames::Polling;
use super::guard::LockGuard;
use super::release::NotReleased;
use crate::lease::Lease;
use crate::request::Acquisition;
use crate::{LockError, OnLost, events};

/// Where a function finds its lease once it runs.
pub(crate) type LeaseCell = Arc<OnceLock<Held>>;

pub(crate) struct Held {
    pub(crate) lease: Lease,
    /// Set for a call with `at_most_once`.
    #[cfg(feature = "idempotent")]
    pub(crate) attempt: Option<Arc<MarkedAttempt>>,
}

/// A call that can be made.
pub(crate) struct Prepared {
    pub(crate) engine: Arc<Engine>,
    pub(crate) acquisition: Acquisition,
    pub(crate) lease: Option<LeaseCell>,
}

pub(crate) trait Body {
    /// Once the body is ready, it is dropped, and what it has returned is kept.
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()>;

    /// Drops the body.
    fn stop(self: Pin<&mut Self>);

    fn result_to_save(self: Pin<&mut Self>, lease: &Lease) -> Option<String>;
}

pub(super) struct Ended {
    pub(super) how: Ending,
    /// The call's span.
    pub(super) span: Span,
}

pub(super) enum Ending {
    /// With how the lock was lost, if it was, or why the body didn't start.
    Returned(Result<(), LockError>),
    Replayed(Arc<str>, Acquisition),
    Failed(LockError),
}

pin_project! {
    /// The type of the state has no name. Through a trait, the user's crate would compile its
    /// `poll` again, so this has a pointer to it.
    pub(crate) struct Lifecycle<S> {
        #[pin]
        state: S,
        poll: fn(Pin<&mut S>, Pin<&mut dyn Body>, &mut Context<'_>) -> Poll<Ended>,
    }
}

impl<S> Lifecycle<S> {
    pub(super) fn poll(
        self: Pin<&mut Self>,
        body: Pin<&mut dyn Body>,
        cx: &mut Context<'_>,
    ) -> Poll<Ended> {
        let this = self.project();
        (this.poll)(this.state, body, cx)
    }
}

/// The lifecycle of a call that is prepared already.
#[inline(never)]
pub(crate) fn of_prepared(prepared: Result<Prepared, LockError>) -> Lifecycle<impl Send> {
    lifecycle(|| prepared)
}

/// `prepare` is called at the first poll, since only then is it known which manager is in scope.
/// Call this from a function that is neither generic nor inlined.
pub(crate) fn lifecycle(
    prepare: impl FnOnce() -> Result<Prepared, LockError>,
) -> Lifecycle<impl Sized> {
    with_steps(prepare, acquire, free)
}

/// The same, with the steps that talk to the store.
pub(super) fn with_steps<
    A: Future<Output = Result<LockGuard, NoLock>>,
    R: Future<Output = Result<(), LockError>>,
>(
    prepare: impl FnOnce() -> Result<Prepared, LockError>,
    acquire: impl Fn(Arc<Engine>, Acquisition) -> A,
    free: impl Fn(LockGuard) -> R,
) -> Lifecycle<impl Sized> {
    let phase = Phase::Preparing {
        prepare: Some(prepare),
    };
    let state = CallState {
        phase,
        span: Span::none(),
        part: Span::none(),
        lease: None,
        steps: (acquire, free),
    };
    Lifecycle {
        state,
        poll: poll_state,
    }
}

/// Releases the lock of a function that has ended. Fails if the lock was lost before, and the
/// function should have been stopped.
pub(super) async fn free(mut guard: LockGuard) -> Result<(), LockError> {
    let release = guard.lease().settings().release;
    let released = guard.free(release).await;
    if let Some(refusal) = guard.mark.as_ref().and_then(|mark| mark.take_refusal()) {
        return Err(refusal);
    }
    let lease = guard.lease();
    match released {
        Err(NotReleased::Lost(reason)) if lease.settings().on_lost == OnLost::Cancel => {
            Err(lease.lost_error(reason))
        }
        _ => Ok(()),
    }
}

pin_project! {
    struct CallState<P, A, R, Steps> {
        #[pin]
        phase: Phase<P, A, R>,
        // The call's span, and of that the part that is under way.
        span: Span,
        part: Span,
        lease: Option<LeaseCell>,
        steps: Steps,
    }
}

pin_project! {
    #[project = PhaseProjection]
    enum Phase<P, A, R> {
        Preparing { prepare: Option<P> },
        Acquiring { #[pin] acquiring: A, acquisition: Acquisition },
        Holding { guard: Running },
        Releasing { #[pin] releasing: R },
        Done,
    }
}

fn poll_state<P, A, R, Acquire, Free>(
    state: Pin<&mut CallState<P, A, R, (Acquire, Free)>>,
    mut body: Pin<&mut dyn Body>,
    cx: &mut Context<'_>,
) -> Poll<Ended>
where
    P: FnOnce() -> Result<Prepared, LockError>,
    A: Future<Output = Result<LockGuard, NoLock>>,
    R: Future<Output = Result<(), LockError>>,
    Acquire: Fn(Arc<Engine>, Acquisition) -> A,
    Free: Fn(LockGuard) -> R,
{
    let mut this = state.project();
    let (acquire, free) = &*this.steps;
    if let PhaseProjection::Preparing { prepare } = this.phase.as_mut().project() {
        let Some(prepare) = prepare.take() else {
            return Poll::Pending;
        };
        match prepare() {
            Ok(Prepared {
                engine,
                acquisition,
                lease,
            }) => {
                let context = &acquisition.request.context;
                *this.span = context.span.clone();
                *this.part = context.acquiring();
                *this.lease = lease;
                let acquiring = acquire(engine, acquisition.clone());
                this.phase.set(Phase::Acquiring {
                    acquiring,
                    acquisition,
                });
            }
            Err(error) => {
                body.stop();
                this.phase.set(Phase::Done);
                return Poll::Ready(Ended {
                    how: Ending::Failed(error),
                    span: Span::none(),
                });
            }
        }
    }
    let in_span = this.span.enter();
    let mut checked = false;
    let how = loop {
        // Each arm sets the next phase by itself: what is moved then is as large as that, and not
        // as the largest.
        match this.phase.as_mut().project() {
            PhaseProjection::Acquiring {
                acquiring,
                acquisition,
            } => {
                let acquired = ready!(this.part.in_scope(|| acquiring.poll(cx)));
                match acquired
                    .and_then(|guard| begin_to_hold(guard, this.lease.as_ref(), this.part))
                {
                    Ok(guard) => this.phase.set(Phase::Holding {
                        guard: Running(Some(guard)),
                    }),
                    Err(NoLock::Failed(error)) => break Ending::Failed(error),
                    Err(NoLock::Done(saved)) => break Ending::Replayed(saved, acquisition.clone()),
                }
                checked = true;
            }
            PhaseProjection::Holding { guard } => {
                match ready!(
                    this.part
                        .in_scope(|| poll_holding(guard, body.as_mut(), checked, cx))
                ) {
                    Ok(mut guard) => {
                        *this.part = Span::none();
                        guard.save(body.as_mut().result_to_save(guard.lease()));
                        this.phase.set(Phase::Releasing {
                            releasing: free(guard),
                        });
                    }
                    Err(error) => break Ending::Failed(error),
                }
            }
            PhaseProjection::Releasing { releasing } => {
                break Ending::Returned(ready!(releasing.poll(cx)));
            }
            // It was polled after its end, or after it panicked: a mistake of the caller's, but
            // none to panic for.
            PhaseProjection::Preparing { .. } | PhaseProjection::Done => {
                events::polled_after_its_end();
                return Poll::Pending;
            }
        }
    };
    if !matches!(how, Ending::Returned(_)) {
        body.stop();
    }
    this.phase.set(Phase::Done);
    *this.part = Span::none();
    drop(in_span);
    Poll::Ready(Ended {
        how,
        span: std::mem::replace(this.span, Span::none()),
    })
}

/// The guard of a function that has started. It is taken out when the function ends, is stopped or
/// panics.
struct Running(Option<LockGuard>);

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(lease) = self.0.as_ref().map(LockGuard::lease)
            && lease.settings().idempotent.is_some()
            && !lease.settings().at_most_once
            && lease.is_held()
        {
            // The caller may be unwinding, and a second panic would abort the process.
            let _ = events::contained(|| lease.reporter().dropped());
        }
    }
}

/// Gets ready for the function. None begins under a lock that is lost by now, also if losses don't
/// stop it.
#[cfg_attr(not(feature = "idempotent"), allow(unused_mut))]
fn begin_to_hold(
    mut guard: LockGuard,
    cell: Option<&LeaseCell>,
    part: &mut Span,
) -> Result<LockGuard, NoLock> {
    if let Some(cell) = cell {
        // It is empty: a call gets its lock once.
        let _ = cell.set(Held {
            lease: guard.lease().clone(),
            #[cfg(feature = "idempotent")]
            attempt: MarkedAttempt::attach(&mut guard),
        });
    }
    *part = guard.lease().request().context.holding();
    guard.lease().ensure_held()?;
    guard.engine().watchdog.hold_at_least(guard.lease());
    Ok(guard)
}

/// Polls the body while its lock is held. The guard comes back after the body is gone.
fn poll_holding(
    Running(place): &mut Running,
    body: Pin<&mut dyn Body>,
    checked: bool,
    cx: &mut Context<'_>,
) -> Poll<Result<LockGuard, LockError>> {
    // Out of its place while the body is polled: if the body panics, the lock is released on the
    // way.
    let Some(guard) = place.take() else {
        return Poll::Pending;
    };
    let mut stopping = StopsBody(body);
    let polled = poll_body(&guard, stopping.0.as_mut(), checked, cx)?;
    std::mem::forget(stopping);
    if polled.is_ready() {
        return Poll::Ready(Ok(guard));
    }
    *place = Some(guard);
    Poll::Pending
}

/// Drops a body before its guard, if the lock is lost or the body panics.
struct StopsBody<'a, 'b>(Pin<&'a mut (dyn Body + 'b)>);

impl Drop for StopsBody<'_, '_> {
    fn drop(&mut self) {
        self.0.as_mut().stop();
    }
}

/// Polls the body if its lease is good. The lease is judged by the clock before every poll, unless
/// that was done just now, so that a process that was paused for longer than its lease does not
/// take another step.
fn poll_body(
    guard: &LockGuard,
    mut body: Pin<&mut dyn Body>,
    checked: bool,
    cx: &mut Context<'_>,
) -> Poll<Result<(), LockError>> {
    let lease = guard.lease();
    let cancels = lease.settings().on_lost == OnLost::Cancel;
    if !checked
        && let Err(error) = lease.ensure_held()
        && cancels
    {
        return Poll::Ready(Err(error));
    }
    let polling = Polling::begin(lease);
    if body.as_mut().poll(cx).is_ready() {
        return Poll::Ready(Ok(()));
    }
    drop(polling);
    if guard.mark.as_ref().is_some_and(|mark| mark.is_refused()) {
        body.stop();
        return Poll::Ready(Ok(()));
    }
    if cancels {
        lease.watch_body(cx.waker());
        // A loss before this line woke nobody.
        lease.ensure_held()?;
    }
    Poll::Pending
}
