//! Lets the clocks of a Tokio runtime follow its paused time, in tests of applications.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::runtime::{Handle, Id};
use tokio::time::Instant;

use crate::sync::Mutex;

/// Spares all other programs the mutex.
static IS_USED: AtomicBool = AtomicBool::new(false);

/// Each runtime that follows its own clock, with when it began to, and with its wall clock at that
/// moment.
static RUNTIMES: Mutex<Vec<(Id, Instant, Duration)>> = Mutex::new(Vec::new());

/// Makes the running runtime follow its own clock, which now shows `start`, until the runtime ends.
pub(crate) fn follow(start: Duration) {
    let runtime = Handle::current();
    let registration = Registration(runtime.id());
    RUNTIMES
        .lock()
        .push((registration.0, Instant::now(), start));
    IS_USED.store(true, Ordering::Relaxed);
    runtime.spawn(async move {
        let _registration = registration;
        pending::<()>().await;
    });
}

/// Returns the time since 1970 on the running runtime, if that follows its own clock.
pub(crate) fn now() -> Option<Duration> {
    if !IS_USED.load(Ordering::Relaxed) {
        return None;
    }
    let id = Handle::try_current().ok()?.id();
    let (_, begin, start) = *RUNTIMES.lock().iter().find(|(known, ..)| *known == id)?;
    Some(start + begin.elapsed())
}

struct Registration(Id);

impl Drop for Registration {
    fn drop(&mut self) {
        RUNTIMES.lock().retain(|(id, ..)| *id != self.0);
    }
}
