//! Admission control: a test starts when the processors have room for it.
//!
//! Some tests wait for seconds and others compute, so no fixed number of threads is right. With too many, a server that several
//! tests share gets a twentieth of a core, and misses the renewals of all of them.

use std::num::NonZero;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

/// So many tests run at once whatever the load, which may be somebody else's.
const MIN_TESTS: usize = 4;

/// The longest run queue, for each core, at which another test starts.
const MAX_RUNNABLE: usize = 4;

static RUNNING: AtomicUsize = AtomicUsize::new(0);

/// Counts as a running test until it is dropped.
pub(crate) struct Admitted(());

pub(crate) fn admit() -> Admitted {
    static TURN: Mutex<()> = Mutex::new(());
    let (_turn, cores) = (TURN.lock().unwrap(), thread::available_parallelism().map_or(1, NonZero::get));
    while RUNNING.load(Ordering::Relaxed) >= MIN_TESTS {
        // The test before needs a moment to show in the load.
        thread::sleep(Duration::from_millis(20));
        if runnable_threads().is_none_or(|threads| threads <= MAX_RUNNABLE * cores) {
            break;
        }
    }
    RUNNING.fetch_add(1, Ordering::Relaxed);
    Admitted(())
}

impl Drop for Admitted {
    fn drop(&mut self) {
        RUNNING.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Only Linux tells.
fn runnable_threads() -> Option<usize> {
    std::fs::read_to_string("/proc/loadavg").ok()?.split([' ', '/']).nth(3)?.parse().ok()
}
