//! Admission control: a test or a heavyweight server only starts when there is spare CPU capacity.
//!
//! Some tests sleep for seconds while others are CPU-bound, so no fixed number of test threads
//! works well. With too many threads, a server shared by several tests gets only a twentieth of a
//! core, and all of those tests' lease renewals time out.
//!
//! Every harness function that provides a server calls [`admit`], so tests don't have to call it
//! themselves. The load is measured for the whole machine, so test programs that run in parallel
//! share the capacity.

use std::cell::OnceCell;
use std::num::NonZero;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// The number of tests that each test program may run concurrently regardless of the load. This
/// minimum is needed because the load may come from other programs.
const MIN_TESTS: usize = 3;

/// Another test only starts if there are at most this many runnable threads per core.
const MAX_RUNNABLE: usize = 2;

/// The longest time that a heavyweight server waits for the load to drop before it starts anyway.
const MAX_DELAY: Duration = Duration::from_secs(5);

const POLL: Duration = Duration::from_millis(20);

static RUNNING: AtomicUsize = AtomicUsize::new(0);

/// Blocks until there is capacity for the calling test. Later calls from the same test return
/// immediately.
///
/// Each test runs on its own thread, and counts as running until that thread exits.
pub fn admit() {
    thread_local!(static ADMITTED: OnceCell<Admitted> = const { OnceCell::new() });

    // Don't block if we are called from a spawned task. The test that spawned it is already
    // running, and blocking would stall the thread's other tasks.
    if tokio::task::try_id().is_none() {
        ADMITTED.with(|admitted| _ = admitted.get_or_init(Admitted::wait));
    }
}

/// A guard that counts its test as running until the guard is dropped.
struct Admitted;

impl Admitted {
    fn wait() -> Admitted {
        static TURN: Mutex<()> = Mutex::new(());
        let _turn = TURN.lock().unwrap();

        while RUNNING.load(Ordering::Relaxed) >= MIN_TESTS {
            // Give the previously admitted test a moment to show up in the load.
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

/// Waits until there is capacity to start a JVM or a Kubernetes API server. These servers start one
/// at a time, because they would otherwise starve the running tests of CPU.
pub(crate) async fn heavy_start() -> tokio::sync::MutexGuard<'static, ()> {
    static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    admit();

    let (turn, begin) = (TURN.lock().await, Instant::now());
    while !has_room() && begin.elapsed() < MAX_DELAY {
        // Wait before polling again.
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
