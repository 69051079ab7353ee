//! Admission control: a test or a heavy server starts when the processors have room for it.
//!
//! Some tests wait for seconds and others compute, so no fixed number of threads is right. With too
//! many, a server that several tests share gets a twentieth of a core, and misses the renewals of
//! all of them.

use std::num::NonZero;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// So many tests run at once whatever the load, which may be somebody else's.
const MIN_TESTS: usize = 4;

/// The longest run queue, for each core, at which another test starts.
const MAX_RUNNABLE: usize = 4;

/// A heavy server starts after this time whatever the load.
const MAX_DELAY: Duration = Duration::from_secs(5);

const POLL: Duration = Duration::from_millis(20);

static RUNNING: AtomicUsize = AtomicUsize::new(0);

/// Counts as a running test until it is dropped.
pub struct Admitted(());

pub fn admit() -> Admitted {
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock().unwrap();
    while RUNNING.load(Ordering::Relaxed) >= MIN_TESTS {
        // The test before needs a moment to show in the load.
        thread::sleep(POLL);
        if has_room() {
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

/// JVMs and API servers start one after the other, or they would starve the tests that are running.
pub(crate) async fn heavy_start() -> tokio::sync::MutexGuard<'static, ()> {
    static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let (turn, begin) = (TURN.lock().await, Instant::now());
    while !has_room() && begin.elapsed() < MAX_DELAY {
        // The pause between two polls.
        tokio::time::sleep(POLL).await;
    }
    turn
}

fn has_room() -> bool {
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    runnable_threads().is_none_or(|threads| threads <= MAX_RUNNABLE * cores)
}

/// Only Linux tells.
fn runnable_threads() -> Option<usize> {
    std::fs::read_to_string("/proc/loadavg")
        .ok()?
        .split([' ', '/'])
        .nth(3)?
        .parse()
        .ok()
}
