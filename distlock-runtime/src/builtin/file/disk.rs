//! A thread pool for `fsync` and other slow file operations, which leaves the store's threads free
//! to work on other keys.
//!
//! We don't use Tokio's `spawn_blocking`, because it panics if it can't start a thread.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, PoisonError};
use std::time::Duration;
use std::{io, thread};

use tokio::sync::{Semaphore, oneshot};

use crate::base::sync::Mutex;

/// The maximum number of concurrent operations. Each uses a thread and up to three file
/// descriptors.
const MAX_OPERATIONS: usize = 32;

/// How long an idle thread waits for work before it exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

type Job = Box<dyn FnOnce() + Send>;

pub(super) struct Disk {
    permits: Arc<Semaphore>,
    threads: Arc<Threads>,
}

#[derive(Default)]
struct Threads {
    queue: Mutex<Queue>,
    has_jobs: Condvar,
}

/// The jobs that idle threads are about to pick up. There are never more jobs than idle threads, so
/// one job never waits for another.
#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    idle_threads: usize,
}

impl Disk {
    pub(super) fn new() -> Disk {
        Disk {
            permits: Arc::new(Semaphore::new(MAX_OPERATIONS)),
            threads: Arc::default(),
        }
    }

    /// Runs `work` on a thread of the pool. Work that hangs keeps its permit, even after this
    /// future was dropped.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let permit = self.permits.clone().acquire_owned().await;
        let (sender, result) = oneshot::channel();
        self.threads.start(Box::new(move || {
            // The caller may have timed out while the work ran.
            let _ = sender.send(work());
            drop(permit);
        }))?;
        result.await.map_err(io::Error::other)?
    }
}

impl Threads {
    /// Hands a job to an idle thread, or else to a new one.
    fn start(self: &Arc<Self>, job: Job) -> io::Result<()> {
        let mut queue = self.queue.lock();
        if queue.idle_threads > queue.jobs.len() {
            queue.jobs.push_back(job);
            drop(queue);
            self.has_jobs.notify_one();
            return Ok(());
        }
        drop(queue);

        let threads = self.clone();
        let work = move || {
            job();
            while let Some(job) = threads.next() {
                job();
            }
        };

        let started = thread::Builder::new()
            .name("distlock-disk".to_owned())
            .spawn(work);
        started.map(drop).map_err(|error| {
            io::Error::other(format!("failed to start a thread for disk I/O: {error}"))
        })
    }

    /// Waits for a job. Returns `None` after [`IDLE_TIMEOUT`].
    fn next(&self) -> Option<Job> {
        let mut queue = self.queue.lock();
        queue.idle_threads += 1;
        let (mut queue, _) = self
            .has_jobs
            .wait_timeout_while(queue, IDLE_TIMEOUT, |queue| queue.jobs.is_empty())
            .unwrap_or_else(PoisonError::into_inner);
        queue.idle_threads -= 1;
        queue.jobs.pop_front()
    }
}
