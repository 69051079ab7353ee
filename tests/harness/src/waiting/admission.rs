//! Admission control: a test or a heavy server starts when the processors have room for it.
//!
//! Some tests wait for seconds and others compute, so no fixed number of threads is right. With too
//! many, a server that several tests share gets a twentieth of a core, and misses the renewals of
//! all of them.
//!
//! Each function of the harness that gives a test a server calls [`admit`], so no test can forget
//! it. The load is that of the whole machine, so test programs that run side by side share the room.

use std::cell::OnceCell;
use std::num::NonZero;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// The number of a program's tests that may run at any load, because other programs may cause it.
const MIN_TESTS: usize = 3;

/// The longest run queue, for each core, at which another test starts.
const MAX_RUNNABLE: usize = 4;

/// A heavy server starts after this time whatever the load.
const MAX_DELAY: Duration = Duration::from_secs(5);

const POLL: Duration = Duration::from_millis(20);

static RUNNING: AtomicUsize = AtomicUsize::new(0);

/// Blocks until there is room for the calling test. Further calls of that test return at once.
///
/// Each test has a thread of its own, and counts as running until that thread ends.
pub fn admit() {
    thread_local!(static ADMITTED: OnceCell<Admitted> = const { OnceCell::new() });

    // A spawned task belongs to a test that is already running, and its thread serves other tasks.
    if tokio::task::try_id().is_none() {
        ADMITTED.with(|admitted| _ = admitted.get_or_init(Admitted::wait));
    }
}

/// Counts as a running test until it is dropped.
struct Admitted;

impl Admitted {
    fn wait() -> Admitted {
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
        Admitted
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        RUNNING.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Waits until a JVM or an API server may start. They start one at a time, because they would
/// otherwise starve the running tests.
pub(crate) async fn heavy_start() -> tokio::sync::MutexGuard<'static, ()> {
    static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    admit();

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

/// Returns the length of the run queue, or `None` on systems other than Linux.
fn runnable_threads() -> Option<usize> {
    std::fs::read_to_string("/proc/loadavg")
        .ok()?
        .split([' ', '/'])
        .nth(3)?
        .parse()
        .ok()
}
