//! Polls a function's body and converts its result. This part of a call is compiled for each locked
//! function. Everything else is in `lifecycle.rs`.

pub(super) mod lifecycle;
pub(super) mod held;
pub(super) mod blocking;
pub(super) mod started;
pub(crate) mod finishers;

use std::panic::UnwindSafe;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::future::MaybeDone;
use pin_project_lite::pin_project;

use self::lifecycle::{Body, Ending, Lifecycle};
use super::outcome::Fallback;
use crate::lease::Lease;

/// Runs `body` under a lock. `fallback` produces the output if there is a lock error or a saved
/// result is replayed.
pub(crate) fn run<F: Future, G, S>(
    lifecycle: Lifecycle<S>,
    body: F,
    fallback: Fallback<F::Output, G>,
) -> impl Future<Output = F::Output> {
    // Box the body, so that a future doesn't contain the futures of all its nested calls. Each move
    // of a future may copy it onto the stack, so stack usage would otherwise grow quadratically
    // with the nesting depth.
    Run {
        function: Function::new(Box::pin(body), fallback),
        lifecycle,
    }
}

pin_project! {
    /// The future for one call.
    ///
    /// It is implemented by hand because an async function would store the body twice: once as its
    /// argument, and once as the future that it awaits.
    struct Run<F: Future, G, S> {
        // Fields are dropped in declaration order, so the body is dropped before the lock is
        // released.
        #[pin]
        function: Function<F, G>,
        #[pin]
        lifecycle: Lifecycle<S>,
    }
}

/// A panic can't leave distlock's state half updated, because unwinding releases the lock. Unwind
/// safety therefore depends only on the user's body and closure, just as it would without the lock.
impl<F: Future + UnwindSafe, G: UnwindSafe, S> UnwindSafe for Run<F, G, S> {}

impl<F: Future, G, S> Future for Run<F, G, S> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let mut this = self.project();
        let ended = ready!(this.lifecycle.poll(this.function.as_mut(), cx));
        this.function
            .output(ended)
            .map_or(Poll::Pending, Poll::Ready)
    }
}

pin_project! {
    /// A body or its output, together with the fallback.
    pub(super) struct Function<F: Future, G> {
        #[pin]
        body: MaybeDone<F>,
        fallback: Option<Fallback<F::Output, G>>,
    }
}

impl<F: Future, G> Function<F, G> {
    pub(super) fn new(body: F, fallback: Fallback<F::Output, G>) -> Function<F, G> {
        Function {
            body: MaybeDone::Future(body),
            fallback: Some(fallback),
        }
    }

    /// Returns the call's output, or `None` if it has already been returned.
    pub(super) fn output(self: Pin<&mut Self>, ended: Ending) -> Option<F::Output> {
        let this = self.project();
        output(ended, this.body.take_output(), this.fallback)
    }
}

impl<F: Future, G> Body for Function<F, G> {
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.project().body.poll(cx)
    }

    fn stop(self: Pin<&mut Self>) {
        self.project().body.set(MaybeDone::Gone);
    }

    fn result_to_save(self: Pin<&mut Self>, lease: &Lease) -> Option<String> {
        let this = self.project();
        this.fallback.as_ref()?.save(this.body.output_mut()?, lease)
    }
}

/// Computes the call's output from how the lifecycle ended and what the body `returned`.
///
/// This function isn't generic over the body, so all locked functions with the same return type and
/// fallback share one copy.
#[inline(never)]
fn output<T, G>(
    how: Ending,
    returned: Option<T>,
    fallback: &mut Option<Fallback<T, G>>,
) -> Option<T> {
    let fallback = fallback.take()?;
    fallback.note_replay(false);

    Some(match how {
        Ending::Returned {
            released: Ok(()),
            replaces_a_result,
        } => {
            let returned = returned?;
            fallback.note_replay(replaces_a_result && !fallback.is_failure(&returned));
            returned
        }
        Ending::Returned {
            released: Err(error),
            ..
        } => match returned {
            Some(returned) => fallback.lost(returned, error),
            None => fallback.failed(error),
        },
        Ending::Replayed(saved, acquisition) => {
            let replayed = fallback.replay(&saved, &acquisition.request);
            fallback.note_replay(replayed.is_ok());
            acquisition.reporter().replayed(replayed.as_ref().err());
            replayed.unwrap_or_else(|error| fallback.failed(error))
        }
        Ending::Failed(error) => fallback.failed(error),
    })
}

#[cfg(test)]
mod tests {
    use super::Function;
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
        let small = size_of_val(&Function::new(body::<1_000>(), by_outcome()))
            - size_of_val(&body::<1_000>());
        let large = size_of_val(&Function::new(body::<10_000>(), by_outcome()))
            - size_of_val(&body::<10_000>());
        // All but the padding after a body.
        assert!(
            large.abs_diff(small) < 16,
            "it grows by {small} and by {large} bytes"
        );
    }
}
