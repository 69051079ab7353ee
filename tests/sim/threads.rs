//! Runs blocking code in virtual time.
//!
//! Each blocking job gets a real thread, which takes turns with the simulation's own thread. A task
//! resumes the job and waits until it blocks again, so only one of the two threads runs at a time,
//! and the seed still determines the whole run.

use std::cell::RefCell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::task::{Context, Poll, Waker};
use std::thread;

use tokio::runtime::Handle;
use tokio::time::Instant;

use super::tokens::{self, Tokens};
use super::{HERE, Process, WORLD};

thread_local! {
    /// The job's side of its connection to the simulation, if this thread runs a job.
    static JOB: RefCell<Option<Job>> = const { RefCell::new(None) };
}

/// Runs `work` on a simulated thread of the current process, once the future is polled.
pub(crate) async fn run(work: Box<dyn FnOnce() + Send>) {
    let (resume, resumed) = channel();
    let (pause, paused) = channel();
    let runtime = Handle::current();

    thread::spawn(move || {
        let _entered = runtime.enter();
        let mut job = Job {
            resumed,
            pause,
            waker: None,
        };
        job.wait_for_turn();
        JOB.set(Some(job));

        drop(catch_unwind(AssertUnwindSafe(work)));
        JOB.take().unwrap().end_turn(Poll::Ready(()));
    });

    let mut driver = Driver {
        resume,
        paused,
        progress: Poll::Pending,
    };
    poll_fn(|cx| driver.give_turn(Some(cx.waker().clone()))).await;
}

/// Blocks a job until `future` completes, while the rest of the simulation continues.
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    loop {
        let waker =
            JOB.with_borrow(|job| job.as_ref().expect("only a job may block").waker.clone());
        let Some(waker) = waker else {
            resume_unwind(Box::new("the simulation has ended"));
        };

        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }

        // The simulation may have ended during a nested call, whose unwinding `future` has caught.
        JOB.with_borrow_mut(|job| {
            if let Some(job) = job.as_mut().filter(|job| job.waker.is_some()) {
                job.end_turn(Poll::Pending);
                job.wait_for_turn();
            }
        });
    }
}

/// The simulation's side of a job.
struct Driver {
    resume: Sender<(Locals, Option<Waker>)>,
    paused: Receiver<(Locals, Poll<()>)>,
    progress: Poll<()>,
}

impl Driver {
    /// Runs the job until it blocks or ends. Without a waker, the job unwinds instead of blocking.
    fn give_turn(&mut self, waker: Option<Waker>) -> Poll<()> {
        self.resume.send((Locals::take(), waker)).unwrap();

        let (locals, progress) = self.paused.recv().unwrap();
        locals.install();
        self.progress = progress;
        progress
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        if self.progress.is_pending() {
            let _ = self.give_turn(None);
        }
    }
}

struct Job {
    resumed: Receiver<(Locals, Option<Waker>)>,
    pause: Sender<(Locals, Poll<()>)>,
    /// The waker of the task that drives the job, or `None` once the simulation has ended.
    waker: Option<Waker>,
}

impl Job {
    fn wait_for_turn(&mut self) {
        let (locals, waker) = self.resumed.recv().unwrap();
        locals.install();
        self.waker = waker;
    }

    fn end_turn(&self, progress: Poll<()>) {
        self.pause.send((Locals::take(), progress)).unwrap();
    }
}

/// The simulation's thread-local state, which moves to the thread whose turn it is.
struct Locals {
    here: Option<(Arc<Process>, usize)>,
    world: Option<Instant>,
    tokens: Option<Tokens>,
    seed: u64,
}

impl Locals {
    fn take() -> Locals {
        Locals {
            here: HERE.take(),
            world: WORLD.take(),
            tokens: tokens::replace(None),
            seed: fastrand::get_seed(),
        }
    }

    fn install(self) {
        HERE.set(self.here);
        WORLD.set(self.world);
        tokens::replace(self.tokens);
        fastrand::seed(self.seed);
    }
}
