//! Blocks a thread until a future completes.

use std::pin::pin;
#[cfg(all(feature = "test-util", feature = "idempotent"))]
use std::rc::Rc;
use std::sync::{Arc, Condvar};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use crate::base::sync::Mutex;

/// The maximum time between two polls.
///
/// A custom store that calls `yield_now` inside a task relies on the scheduler to wake it. A
/// blocking call also blocks the scheduler, so without this limit the store would never be polled
/// again.
const MAX_PARK: Duration = Duration::from_millis(250);

/// Polls a future to completion, parking the thread between polls.
pub(crate) fn park_on<F: Future>(future: F) -> F::Output {
    #[cfg(test)]
    if crate::sim::now().is_some() {
        return crate::sim::threads::block_on(future);
    }

    #[cfg(all(feature = "test-util", feature = "idempotent"))]
    let _parked = PARKED.try_with(Rc::clone);

    let mut future = pin!(future);
    let parker = Arc::new(Parker::default());
    let waker = Waker::from(parker.clone());

    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => parker.park(),
        }
    }
}

#[cfg(all(feature = "test-util", feature = "idempotent"))]
thread_local! {
    /// Each call to `park_on` holds a clone.
    static PARKED: Rc<()> = Rc::default();
}

/// Returns how many calls to [`park_on`] are in progress on this thread.
#[cfg(all(feature = "test-util", feature = "idempotent"))]
pub(crate) fn parked() -> usize {
    PARKED.with(Rc::strong_count) - 1
}

/// A waker that blocks a thread on a condition variable.
///
/// We can't use `thread::park`, because it would consume an `unpark` meant for the application's
/// code.
#[derive(Default)]
struct Parker {
    is_woken: Mutex<bool>,
    changed: Condvar,
}

impl Parker {
    fn park(&self) {
        let woken = self
            .changed
            .wait_timeout_while(self.is_woken.lock(), MAX_PARK, |is_woken| !*is_woken);
        if let Ok((mut is_woken, _)) = woken {
            *is_woken = false;
        }
    }
}

impl Wake for Parker {
    fn wake(self: Arc<Self>) {
        *self.is_woken.lock() = true;
        self.changed.notify_one();
    }
}
