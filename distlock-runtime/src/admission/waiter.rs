//! Admission control for the requests that `Store::wait` sends internally.
//!
//! The store's future only sends requests while it is being polled, so it is only polled while
//! holding a permit. The permit is held while a request is in flight and returned between requests.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;

use super::{Admission, Lane, Outage};
use crate::request::Request;

impl Admission {
    /// Polls `waiting` to completion, holding a permit for each poll. `is_asking` indicates whether
    /// the future has a request in flight.
    pub(crate) async fn drive<F: Future>(
        &self,
        request: &Request,
        mut waiting: Pin<&mut F>,
        is_asking: &AtomicBool,
        on_outage: impl Fn(&Outage),
    ) -> F::Output {
        let signal = Arc::new(Signal {
            // Start as woken, so that the first poll can queue for a permit.
            is_woken: true.into(),
            task: AtomicWaker::new(),
        });
        let waker = Waker::from(signal.clone());

        let mut permit = None;
        let mut queued = None;
        poll_fn(|cx| {
            signal.task.register(cx.waker());

            if permit.is_none() && queued.is_none() {
                permit = self.try_admit(&request.keys, Lane::Waiter);
                // Queue for a permit only if the store's future was woken, or if there is an outage
                // to wait out. Waiters that share a task are polled together. If they queued on
                // every poll, they would keep passing permits to each other and waking the task
                // forever.
                if permit.is_none()
                    && (signal.is_woken.load(Ordering::Acquire)
                        || self.outage(&request.keys, Lane::Waiter).is_some())
                {
                    queued = Some(Box::pin(self.admit_when_up(
                        request,
                        Lane::Waiter,
                        &on_outage,
                    )));
                }
            }

            if let Some(Poll::Ready(admitted)) =
                queued.as_mut().map(|queued| queued.as_mut().poll(cx))
            {
                permit = Some(admitted);
                queued = None;
            }
            let Some(held) = &permit else {
                return Poll::Pending;
            };

            let polled = held.poll(cx, |cx| {
                signal.task.register(cx.waker());

                // Clear the flag before polling, so that a wake-up during the poll isn't lost.
                signal.is_woken.swap(false, Ordering::AcqRel);
                waiting.as_mut().poll(&mut Context::from_waker(&waker))
            });

            if !is_asking.load(Ordering::Relaxed) {
                permit = None;
            }

            polled
        })
        .await
    }
}

/// The waker for the store's future. It distinguishes that future's wake-ups from other polls of
/// the task.
struct Signal {
    /// Whether the future was woken since its last poll.
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake();
    }
}
