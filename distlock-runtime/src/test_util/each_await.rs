//! `crash_at_each_await`, which repeats a scenario and crashes its call at a different point each
//! time.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::Instant;

use super::TestStore;
use super::crash_points::Round;
use crate::events::panic_text;

/// A call with more crash points than this is probably in an infinite loop.
const MAX_POINTS: u32 = 2_000;

/// The longest time for which distlock itself leaves a call sleeping. Even while waiting for
/// `settle`, distlock wakes the call every second, so any longer sleep must come from the function
/// under test.
const MAX_OWN_WAIT: Duration = Duration::from_millis(1_100);

const SOCKET_ADVICE: &str = "\nTokio's paused clock jumped forward while the scenario was \
    waiting. This is only a problem if the scenario waits on a socket, for example to call a mock \
    HTTP server. In that case, remove `start_paused`, keep `follow_tokio_clock`, and add these \
    lines between the crash and the retry:
    tokio::time::sleep(Duration::from_millis(200)).await; // let in-flight requests arrive
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(600)).await; // more than 2 × `ttl` + `settle`
    tokio::time::resume();";

/// Runs `scenario` once for each point at which its call can crash, with a new [`TestStore`] each
/// time.
///
/// The scenario should create its own state, pass the call to [`TestStore::crash`], retry the call,
/// and then make its assertions. The scenario's first call to `crash` kills the simulated process
/// at the point chosen for that run. A crash point is either an `.await`, or the moment before or
/// after a request to the store. In the last run, the call finishes without crashing. It doesn't
/// matter whether the function returns `Ok` or `Err`. A later call to `crash` kills its process just
/// before it saves a result, or else after the call has finished, so crash the call under test first.
///
/// **An `.await` is a crash point only if it has to wait.** If you use a fake provider or database,
/// make it call `tokio::task::yield_now().await` before and after each side effect. Tasks that the
/// call spawns don't crash.
///
/// A retry has to wait for the crashed call's `ttl` and `settle`, so pause the clock and call
/// [`follow_tokio_clock`](super::follow_tokio_clock). However, a paused clock also jumps forward
/// while a socket is waiting for a reply. If you use a mock HTTP server, leave the clock running,
/// and advance it between the crash and the retry. See `docs/recipes/testing.md#testing-crashes`
/// for an example.
///
/// # Panics
///
/// Panics if any run of the scenario panics. The message identifies the crash point, as in "at
/// await 2 after the acquisition of `order:42`".
///
/// Also panics if the scenario doesn't call `crash`, if the call sends no requests to the store, if
/// the call is `blocking`, or if the call has more than 2,000 crash points.
///
/// # Examples
///
/// ```
/// use distlock::test_util::{crash_at_each_await, follow_tokio_clock};
/// use distlock::{LockError, LockManager, once};
/// use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
///
/// #[once(
///     key = "order:<id>", idempotent = "30d", skip(parcels),
///     recover = find_parcel(parcels), settle = "2m",
/// )]
/// async fn ship(id: u64, parcels: &AtomicU32) -> Result<(), LockError> {
///     parcels.fetch_add(1, Relaxed);
///     tokio::task::yield_now().await;
///     Ok(())
/// }
///
/// async fn find_parcel(parcels: &AtomicU32) -> Result<Option<()>, LockError> {
///     Ok((parcels.load(Relaxed) > 0).then_some(()))
/// }
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)] async fn main() {
/// follow_tokio_clock(std::time::SystemTime::now());
/// crash_at_each_await(async |store| {
///     let parcels = AtomicU32::new(0);
///     store.crash(|_| ship(42, &parcels)).await;
///
///     let locks = LockManager::builder().store(store).build().await.unwrap();
///     locks.scope(ship(42, &parcels)).await.unwrap();
///     assert_eq!(parcels.load(Relaxed), 1);
/// })
/// .await;
/// # }
/// ```
#[allow(clippy::panic, reason = "a panic is how a test fails")]
pub async fn crash_at_each_await(mut scenario: impl AsyncFnMut(TestStore)) {
    for passed in 0..=MAX_POINTS {
        let round = Arc::new(Round::crashing_after(passed));
        let mut store = TestStore::new();
        store.round = Some(round.clone());

        let mut longest_wait = Duration::ZERO;
        let run = measure_waits(Box::pin(scenario(store)), &mut longest_wait);
        if let Err(panic) = AssertUnwindSafe(run).catch_unwind().await {
            let has_jumped = longest_wait > MAX_OWN_WAIT && is_clock_paused();
            let advice = if has_jumped { SOCKET_ADVICE } else { "" };

            let text = panic_text(&*panic).unwrap_or("(no panic message)");
            match round.crash() {
                Some(point) => panic!("the scenario failed after a crash {point}: {text}{advice}"),
                None => panic!("the scenario failed even without a crash: {text}{advice}"),
            }
        }

        assert!(
            round.is_claimed(),
            "the scenario never called `crash`; wrap the call that you want to test in \
             `store.crash(|_| ..)`"
        );
        if round.crash().is_none() {
            return;
        }
    }
    panic!("the call has more than {MAX_POINTS} possible crash points; check for an infinite loop");
}

/// Runs `scenario`, and records the longest time between two of its polls, by Tokio's clock.
async fn measure_waits(scenario: impl Future<Output = ()>, longest: &mut Duration) {
    let mut scenario = pin!(scenario);
    let mut last_poll = Instant::now();

    poll_fn(|cx| {
        *longest = last_poll.elapsed().max(*longest);
        last_poll = Instant::now();
        scenario.as_mut().poll(cx)
    })
    .await;
}

/// Returns whether Tokio's clock is paused. Tokio has no API to query this, so we sleep briefly in
/// real time and check whether the clock moved.
fn is_clock_paused() -> bool {
    let before = Instant::now();
    std::thread::sleep(Duration::from_millis(1));
    Instant::now() == before
}
