//! What starts tasks, and makes the tokens. In tests, a simulation can take its place.

use std::cell::Cell;
use std::{io, thread};

use tokio::runtime::{Builder, Handle};
use uuid::Uuid;

thread_local! {
    static IS_WATCHDOG: Cell<bool> = const { Cell::new(false) };
}

/// Whether [`start`] has made this thread.
#[cfg(feature = "postgres")]
pub(crate) fn is_watchdog() -> bool {
    IS_WATCHDOG.get()
}

/// Runs `work` as a task of the running runtime.
pub(crate) fn spawn(work: impl Future<Output = ()> + Send + 'static) {
    #[cfg(test)]
    let work = crate::sim::beside(work);
    drop(tokio::spawn(work));
}

/// Runs `work` as a task of another runtime.
pub(crate) fn spawn_on(runtime: &Handle, work: impl Future<Output = ()> + Send + 'static) {
    #[cfg(test)]
    let work = crate::sim::on_watchdog(work);
    drop(runtime.spawn(work));
}

/// Runs `work` on a thread with a runtime of its own.
pub(crate) fn start(name: &str, work: impl Future<Output = ()> + Send + 'static) -> io::Result<Handle> {
    #[cfg(test)]
    if crate::sim::now().is_some() {
        drop(tokio::spawn(crate::sim::on_watchdog(work)));
        return Ok(Handle::current());
    }
    let runtime = Builder::new_current_thread().enable_io().enable_time().build()?;
    let handle = runtime.handle().clone();
    thread::Builder::new().name(name.to_owned()).spawn(move || {
        IS_WATCHDOG.set(true);
        runtime.block_on(work);
    })?;
    Ok(handle)
}

pub(crate) fn uuid() -> Uuid {
    #[cfg(test)]
    if crate::sim::now().is_some() {
        return uuid::Builder::from_random_bytes(fastrand::u128(..).to_ne_bytes()).into_uuid();
    }
    Uuid::new_v4()
}
