//! Admission for the requests that a store's `wait` sends by itself. It sends only while it is
//! polled, so it is polled only with a permit.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;

use super::{Admission, Lane, Outage};
use crate::request::Request;

impl Admission {
    /// Drives `waiting` to its end. `is_asking` says whether it has a request in flight.
    pub(crate) async fn drive<F: Future>(
        &self,
        request: &Request,
        mut waiting: Pin<&mut F>,
        is_asking: &AtomicBool,
        on_outage: impl Fn(&Outage),
    ) -> F::Output {
        let signal = Arc::new(Signal {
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
                // If any poll queued, the waiters of one task would wake each other for ever.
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
            if permit.is_none() {
                return Poll::Pending;
            }
            signal.is_woken.swap(false, Ordering::AcqRel);
            let polled = waiting.as_mut().poll(&mut Context::from_waker(&waker));
            if !is_asking.load(Ordering::Relaxed) {
                permit = None;
            }
            polled
        })
        .await
    }
}

/// Tells the store's own wake-ups from other polls of its task.
struct Signal {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake();
    }
}
