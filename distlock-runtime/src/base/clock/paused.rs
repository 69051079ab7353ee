//! Makes distlock's clocks follow a Tokio runtime's paused time, for use in application tests.

use std::future::pending;
use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::runtime::{Handle, Id};
use tokio::time::Instant;

use crate::base::sync::Mutex;

/// Whether `follow` was ever called. If not, `now` doesn't need to lock `RUNTIMES`.
static IS_USED: AtomicBool = AtomicBool::new(false);

/// The runtimes that follow Tokio's clock. Each entry records when `follow` was called, both as a
/// Tokio instant and as wall-clock time.
static RUNTIMES: Mutex<Vec<(Id, Instant, Duration)>> = Mutex::new(Vec::new());

/// Makes distlock follow Tokio's clock on the current runtime until the runtime shuts down. `start`
/// is the current wall-clock time, measured since 1970.
pub(crate) fn follow(start: Duration) {
    let runtime = Handle::current();
    let id = runtime.id();
    RUNTIMES.lock().push((id, Instant::now(), start));
    let registration = DropGuard::new(id, |id| RUNTIMES.lock().retain(|(it, ..)| *it != id));
    IS_USED.store(true, Ordering::Relaxed);

    // The task never ends, so the registration is dropped when the runtime shuts down.
    runtime.spawn(async move {
        let _registration = registration;
        pending::<()>().await;
    });
}

/// Returns the time since 1970, if the current runtime follows Tokio's clock.
pub(crate) fn now() -> Option<Duration> {
    if !IS_USED.load(Ordering::Relaxed) {
        return None;
    }

    let id = Handle::try_current().ok()?.id();
    let (_, begin, start) = *RUNTIMES.lock().iter().find(|(known, ..)| *known == id)?;
    Some(start + begin.elapsed())
}
