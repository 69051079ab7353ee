//! Runs `fsync` and other slow file operations on threads of their own, so that the store's thread
//! can go on with other keys.

use std::sync::Arc;
use std::{io, thread};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// The limit on concurrent operations. Each has a thread, and up to three file descriptors.
const MAX_THREADS: usize = 32;

/// The semaphore that limits the threads.
pub(super) struct Disk(Arc<Semaphore>);

/// The right to run one blocking operation at a time. A thread that hangs keeps the permit, even
/// after its request has timed out.
pub(super) struct Permit(Arc<OwnedSemaphorePermit>);

impl Disk {
    pub(super) fn new() -> Disk {
        Disk(Arc::new(Semaphore::new(MAX_THREADS)))
    }

    pub(super) async fn permit(&self) -> io::Result<Permit> {
        self.0
            .clone()
            .acquire_owned()
            .await
            .map(|permit| Permit(Arc::new(permit)))
            .map_err(io::Error::other)
    }
}

impl Permit {
    /// Syncs a file or a folder. The kernel lets concurrent syncs share their commits and flushes.
    #[cfg(unix)]
    pub(super) async fn sync(&self, file: std::fs::File) -> io::Result<()> {
        self.run(move || file.sync_all()).await
    }

    /// Runs `work` on a new thread. Tokio's `spawn_blocking` isn't used, because it panics if no
    /// thread can be started.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, result) = oneshot::channel();
        let permit = self.0.clone();
        let started = thread::Builder::new().spawn(move || {
            let _ = sender.send(work());
            drop(permit);
        });
        started.map_err(|error| io::Error::other(format!("no thread can be started: {error}")))?;
        result.await.map_err(io::Error::other)?
    }
}
