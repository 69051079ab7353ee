//! `crash_at_each_await`: repeats a scenario with a crash at each point of its call.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt;

use super::TestStore;
use super::crash_points::Round;
use crate::events::panic_text;

/// A call with more points than this is probably endless.
const MAX_POINTS: u32 = 2_000;

/// Runs `scenario` once for each point at which its call can crash, with a new [`TestStore`] each
/// time.
///
/// The scenario creates its own state, passes the call to [`TestStore::crash`], retries the call,
/// and asserts what must hold then. Its first `crash` kills the process at this run's point: at an
/// `.await`, or before or after a request to the store. In the last run, the call ends first.
/// Whether the function returns `Ok` or `Err` doesn't matter.
///
/// **Only an `.await` that has to wait is a point.** So let each fake of a provider or a database
/// call `tokio::task::yield_now().await` before and after its effect. A task that the call spawns
/// doesn't crash.
///
/// A retry waits for the crashed call's `ttl` and `settle`, so pause the clock, and call
/// [`follow_tokio_clock`](super::follow_tokio_clock).
///
/// # Panics
///
/// If a run panics. The message names the point, as in "at await 2 after the acquisition of
/// `order:42`". Also if the scenario doesn't call `crash`, if its call sends no request to the
/// store, and if the call has more than 2,000 points.
///
/// # Examples
///
/// ```
/// use distlock::test_util::{crash_at_each_await, follow_tokio_clock};
/// use distlock::{LockError, LockManager, once};
/// use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
///
/// #[once(key = "order:<id>", skip(charges), recover = find_charge(charges), settle = "20s")]
/// async fn pay(id: u64, charges: &AtomicU32) -> Result<(), LockError> {
///     charges.fetch_add(1, Relaxed);
///     tokio::task::yield_now().await;
///     Ok(())
/// }
///
/// async fn find_charge(charges: &AtomicU32) -> Result<Option<()>, LockError> {
///     Ok((charges.load(Relaxed) > 0).then_some(()))
/// }
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)] async fn main() {
/// follow_tokio_clock(std::time::SystemTime::now());
/// crash_at_each_await(async |store| {
///     let charges = AtomicU32::new(0);
///     store.crash(|_| pay(42, &charges)).await;
///
///     let locks = LockManager::builder().store(store).build().await.unwrap();
///     locks.scope(pay(42, &charges)).await.unwrap();
///     assert_eq!(charges.load(Relaxed), 1);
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

        if let Err(panic) = AssertUnwindSafe(scenario(store)).catch_unwind().await {
            let text = panic_text(&*panic).unwrap_or("it has panicked");
            match round.crash() {
                Some(point) => panic!("the scenario fails after a crash {point}: {text}"),
                None => panic!("the scenario fails without a crash: {text}"),
            }
        }

        assert!(
            round.is_claimed(),
            "the scenario has crashed nothing; pass its call to `store.crash(|_| ..)`"
        );
        if round.crash().is_none() {
            return;
        }
    }
    panic!("the call has more than {MAX_POINTS} points at which it can crash; does it ever end?");
}
