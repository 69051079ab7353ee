//! Spawning of tasks and threads, and UUIDs. They go through this module, so that the simulation
//! can replace them with deterministic ones.

use std::mem::ManuallyDrop;
use std::time::Duration;
use std::{io, thread};

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::time::Timeout;
use uuid::Uuid;

/// The name of the thread that renews the leases.
pub(crate) const WATCHDOG: &str = "distlock-watchdog";

/// Returns whether the current thread is a watchdog's.
#[cfg(feature = "postgres")]
pub(crate) fn is_watchdog() -> bool {
    thread::current().name() == Some(WATCHDOG)
}

/// Runs `work` as a task of the running runtime.
pub(crate) fn spawn(work: impl Future<Output = ()> + Send + 'static) {
    #[cfg(test)]
    let work = crate::sim::beside(work);
    tokio::spawn(work);
}

/// Runs `work` as a task of another runtime.
pub(crate) fn spawn_on(runtime: &Handle, work: impl Future<Output = ()> + Send + 'static) {
    #[cfg(test)]
    let work = crate::sim::on_watchdog(work);
    runtime.spawn(work);
}

/// Runs `work` on a new thread with a runtime of its own. Both end when `work` does.
pub(crate) fn start(
    name: &str,
    work: impl Future<Output = ()> + Send + 'static,
) -> io::Result<Handle> {
    start_with(&mut Builder::new_current_thread(), name, work)
}

/// Like [`start`], for a current-thread runtime with the settings of `builder`.
pub(crate) fn start_with(
    builder: &mut Builder,
    name: &str,
    work: impl Future<Output = ()> + Send + 'static,
) -> io::Result<Handle> {
    #[cfg(test)]
    if crate::sim::now().is_some() {
        tokio::spawn(crate::sim::on_watchdog(work));
        return Ok(Handle::current());
    }
    #[cfg(feature = "test-util")]
    if crate::clock::paused::now().is_some() {
        // A new runtime wouldn't share the test's paused time.
        spawn(work);
        return Ok(Handle::current());
    }

    let runtime = builder.enable_io().enable_time().build()?;
    let handle = runtime.handle().clone();

    // A failed spawn drops the closure here, and dropping a runtime in an async context panics.
    let runtime = ManuallyDrop::new(runtime);
    thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || ManuallyDrop::into_inner(runtime).block_on(work))?;
    Ok(handle)
}

/// A thread that drives sockets, timers and tasks. It ends when this is dropped.
pub(crate) struct IoThread {
    pub(crate) runtime: Handle,
    _alive: oneshot::Sender<()>,
}

impl IoThread {
    pub(crate) fn start(name: &str) -> io::Result<IoThread> {
        let (alive, dropped) = oneshot::channel();
        Ok(IoThread {
            runtime: start(name, async { _ = dropped.await })?,
            _alive: alive,
        })
    }

    /// Wraps `future` in a timeout on this thread's timer, so the caller needs no Tokio timer.
    pub(crate) fn timeout<F: Future>(&self, time: Duration, future: F) -> Timeout<F> {
        let _entered = self.runtime.enter();
        tokio::time::timeout(time, future)
    }
}

/// Returns a random UUID. In a simulation, it comes from the seeded generator.
pub(crate) fn uuid() -> Uuid {
    #[cfg(test)]
    if crate::sim::now().is_some() {
        return uuid::Builder::from_random_bytes(fastrand::u128(..).to_ne_bytes()).into_uuid();
    }
    Uuid::new_v4()
}
