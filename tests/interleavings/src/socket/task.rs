//! An executor for a single task, which polls the task only after it has been woken.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};

use futures_util::future::BoxFuture;
use loom::thread::{self, Thread};

use crate::base::sync::Mutex;

pub(super) struct Task {
    /// The task's future, or `None` once it has finished.
    future: Option<BoxFuture<'static, ()>>,
    signal: Arc<Signal>,
}

/// The task's waker. As in Tokio, several wake-ups before a poll cause only one poll.
///
/// The flags are standard atomics rather than loom's, so they add no interleavings.
struct Signal {
    /// Guards changes to `is_woken`, so that loom tries each wake-up before and after each poll.
    order: Mutex<()>,
    is_woken: AtomicBool,
    is_parked: AtomicBool,
    thread: Thread,
}

impl Task {
    /// Creates a task that runs on the current thread and is ready for its first poll.
    pub(super) fn new(future: BoxFuture<'static, ()>) -> Task {
        let signal = Signal {
            order: Mutex::default(),
            is_woken: true.into(),
            is_parked: false.into(),
            thread: thread::current(),
        };
        Task {
            future: Some(future),
            signal: Arc::new(signal),
        }
    }

    /// Runs each closure on its own thread, and the task on this thread. Returns when the closures
    /// have finished and the task is idle.
    pub(super) fn run_alongside(&mut self, threads: Vec<Box<dyn FnOnce()>>) {
        let running = Arc::new(AtomicUsize::new(threads.len()));
        for work in threads {
            let running = running.clone();
            let signal = self.signal.clone();
            thread::spawn(move || {
                work();
                if running.fetch_sub(1, Ordering::Relaxed) == 1 {
                    signal.unpark();
                }
            });
        }

        self.run_until_idle();
        while running.load(Ordering::Relaxed) > 0 {
            self.signal.is_parked.store(true, Ordering::Relaxed);
            thread::park();
            self.run_until_idle();
        }
    }

    pub(super) fn run_until_idle(&mut self) {
        let waker = Waker::from(self.signal.clone());
        let mut context = Context::from_waker(&waker);

        while self.signal.is_woken.load(Ordering::Relaxed) {
            self.signal.set_woken(false);
            if let Some(future) = &mut self.future
                && future.as_mut().poll(&mut context).is_ready()
            {
                self.future = None;
            }
        }
    }
}

impl Signal {
    fn set_woken(&self, is_woken: bool) {
        let _order = self.order.lock();
        self.is_woken.store(is_woken, Ordering::Relaxed);
    }

    fn unpark(&self) {
        if self.is_parked.swap(false, Ordering::Relaxed) {
            self.thread.unpark();
        }
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.set_woken(true);
        self.unpark();
    }
}
