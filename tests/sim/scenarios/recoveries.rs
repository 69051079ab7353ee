//! Tests how often, and for how long, a retry calls `recover` to look for a charge made by an
//! earlier attempt. Like a real clock, the simulated clock advances each time it is read.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use tokio::time::sleep;

use super::polled_store::with_polled_store;
use super::*;
use crate::LockRequest;
use crate::sim::{advance_between_readings, here};

const SECOND: Duration = ms(1_000);
const DAY: Duration = ms(86_400_000);

struct Provider {
    settle: Duration,
    search_time: Duration,
    /// The simulation time at which the first attempt's charge becomes visible.
    visible_at: Duration,
    searches: AtomicU32,
}

impl Provider {
    fn new(settle: Duration, search_time: Duration) -> Provider {
        Provider {
            settle,
            search_time,
            visible_at: Duration::MAX,
            searches: AtomicU32::new(0),
        }
    }

    async fn pay(
        &self,
        request: LockRequest,
        charge: impl Future<Output = Result<(), LockError>>,
    ) -> Result<(), LockError> {
        let search = || async {
            self.searches.fetch_add(1, Relaxed);
            sleep(self.search_time).await;
            Ok((age() >= self.visible_at).then_some(()))
        };
        let request = request.idempotent(DAY).name("work").at_most_once();
        Box::pin(request.recover(self.settle, search).run(charge)).await
    }

    async fn fail(&self, locks: &LockManager) {
        let charge = async { Err(LockError::NotInstalled) };
        self.pay(order(locks), charge).await.unwrap_err();
    }

    #[track_caller]
    fn assert_searches(&self, expected: std::ops::RangeInclusive<u32>) {
        let searches = self.searches.load(Relaxed);
        assert!(expected.contains(&searches), "{searches} searches");
    }
}

fn order(locks: &LockManager) -> LockRequest {
    locks.lock("k").wait(110 * SECOND).max_hold(30 * SECOND)
}

#[track_caller]
fn retry_after(outcome: Result<(), LockError>) -> Duration {
    match outcome {
        Err(LockError::InDoubt { retry_after, .. }) => retry_after.unwrap(),
        other => panic!("not in doubt: {other:?}"),
    }
}

/// In each case, `settle` is shorter than `max_hold`.
#[test]
fn a_retry_looks_for_the_charge_every_second_during_the_settle_time() {
    for settle in [5, 20, 28] {
        with_polled_store(async |locks, _| {
            let provider = Provider::new(settle * SECOND, ms(2));
            provider.fail(&locks).await;

            provider.pay(order(&locks), work(ms(0))).await.unwrap();
            assert_eq!(age().as_secs(), u64::from(settle));
            provider.assert_searches(settle + 1..=settle + 1);
        });
    }
}

#[test]
fn a_retry_does_not_run_out_of_time_when_looking_up_the_earlier_charge_is_slow() {
    for seconds in 1..=9 {
        with_polled_store(async |locks, _| {
            let provider = Provider::new(20 * SECOND, seconds * SECOND);
            provider.fail(&locks).await;
            provider.pay(order(&locks), work(ms(0))).await.unwrap();
        });
    }
}

#[test]
fn a_retry_returns_in_doubt_if_it_cannot_wait_for_the_settle_time() {
    for (settle, search_millis) in [(30, 2), (45, 2), (45, 4_000), (28, 4_000)] {
        with_polled_store(async |locks, _| {
            let provider = Provider::new(settle * SECOND, ms(search_millis));
            provider.fail(&locks).await;

            let pause = retry_after(provider.pay(order(&locks), hang()).await);
            provider.assert_searches(2..=30);

            sleep(pause).await;
            provider.pay(order(&locks), work(ms(0))).await.unwrap();
        });
    }
}

#[test]
fn a_retry_soon_after_a_crash_fails_with_an_in_doubt_error() {
    scenario(async |locks, store| {
        advance_between_readings();

        // Give both processes the same clock, because the test store uses the clock of whichever
        // process calls it.
        let mut crashing = Process::new(1, 0.0);
        Arc::get_mut(&mut crashing).unwrap().start = here().start;
        crashing.spawn(async move {
            let request = order(&manager(&store).await).idempotent(DAY).name("work");
            request.at_most_once().run(hang()).await
        });
        sleep(SECOND).await;
        crashing.crash();

        let provider = Provider::new(20 * SECOND, ms(2));
        retry_after(provider.pay(order(&locks), hang()).await);
        provider.assert_searches(2..=30);
    });
}

#[test]
fn a_retry_finds_a_charge_that_appears_just_before_max_hold_expires() {
    with_polled_store(async |locks, _| {
        let mut provider = Provider::new(60 * SECOND, ms(2));
        provider.visible_at = 25 * SECOND;
        provider.fail(&locks).await;

        provider.pay(order(&locks), hang()).await.unwrap();
        provider.assert_searches(26..=26);
    });
}

/// The retry runs out of time either because its `wait` is short, or because its lock isn't
/// renewed.
#[test]
fn a_retry_stops_looking_for_the_charge_when_it_runs_out_of_time() {
    for is_renewed in [true, false] {
        with_polled_store(async |locks, _| {
            let provider = Provider::new(20 * SECOND, ms(2));
            provider.fail(&locks).await;

            let wait = if is_renewed { 14 * SECOND } else { DAY };
            let request = locks.lock("k").wait(wait).watchdog(is_renewed);
            retry_after(provider.pay(request, hang()).await);
            provider.assert_searches(14..=16);
        });
    }
}

#[test]
fn a_retry_ignores_its_max_hold_when_nested_in_a_call_that_holds_the_same_lock() {
    with_polled_store(async |locks, _| {
        let provider = Provider::new(40 * SECOND, ms(2));
        provider.fail(&locks).await;

        let retry = provider.pay(order(&locks), work(ms(0)));
        locks.lock("k").run(retry).await.unwrap();
        provider.assert_searches(41..=41);
    });
}

/// The store rounds remaining times up to whole seconds. As a result, the retry calculates for a
/// full second that 2 ms of the settle time are left.
#[test]
fn a_store_that_rounds_times_to_seconds_does_not_cause_a_burst_of_lookups() {
    with_polled_store(async |locks, store| {
        store.rounds_up.set(()).unwrap();
        let provider = Provider::new(ms(5_002), ms(2));
        provider.fail(&locks).await;
        sleep(ms(5_010)).await;

        provider.pay(order(&locks), work(ms(0))).await.unwrap();
        provider.assert_searches(2..=12);
    });
}

#[test]
fn a_retry_ends_even_if_the_mark_expires_during_its_lookups() {
    for search_time in [15 * SECOND, 25 * SECOND] {
        scenario(async |locks, _| {
            let request = || {
                let search = move || async move { work(search_time).await.map(|()| None::<()>) };
                let request = locks.lock("k").idempotent(20 * SECOND).name("work");
                request.at_most_once().recover(SECOND, search)
            };
            let charge = async { Err(LockError::NotInstalled) };
            Box::pin(request().run(charge)).await.unwrap_err();

            let retry = Box::pin(request().run(work(ms(0))));
            let retry = tokio::time::timeout(5 * search_time, retry).await;
            retry.expect("the lookups never end").unwrap();
        });
    }
}

#[test]
fn recover_cannot_use_an_operators_method_to_save_a_result_for_its_own_key() {
    scenario(async |locks, _| {
        Provider::new(SECOND, ms(0)).fail(&locks).await;
        let doubt = locks.doubt("k").await.unwrap().unwrap();

        let search = || async {
            assert!(locks.resolve("k", &()).await.unwrap_err().is_busy());

            let found = async { Ok::<_, LockError>(Some(())) };
            assert!(locks.recover(&doubt, found).await.unwrap_err().is_busy());
            Ok(None)
        };
        let request = order(&locks).idempotent(DAY).name("work").at_most_once();
        let retry = Box::pin(request.recover(SECOND, search).run(work(5 * SECOND)));
        retry.await.unwrap();
        assert!((6 * SECOND..8 * SECOND).contains(&age()), "{:?}", age());
    });
}

#[test]
fn a_key_is_in_doubt_again_even_if_its_checked_mark_expires_while_the_effect_is_found() {
    scenario(async |locks, _| {
        let request = |name, search_time| {
            let search = move || async move { work(search_time).await.map(Some) };
            let request = locks.lock("k").idempotent(5 * SECOND).name(name);
            request.at_most_once().recover(SECOND, search)
        };
        let charge = async { Err(LockError::NotInstalled) };
        let first = request("pay", ms(0)).keep_doubt(DAY).run(charge);
        Box::pin(first).await.unwrap_err();
        sleep(2 * SECOND).await;

        let doubt = locks.doubt("k").await.unwrap().unwrap();
        let wrong_lookup = async { Ok::<_, LockError>(None::<()>) };
        locks.recover(&doubt, wrong_lookup).await.unwrap();
        assert!(locks.doubt("k").await.unwrap().is_none());

        let other = request("refund", 6 * SECOND).run(work(ms(0)));
        Box::pin(other).await.unwrap_err();
        assert!(locks.doubt("k").await.unwrap().is_some());
    });
}

#[test]
fn a_lookup_that_outlives_its_lock_leaves_no_mark_beside_a_successors_result() {
    scenario(async |locks, store| {
        let request = |name, search_time| {
            let search = move || async move { work(search_time).await.map(Some) };
            let request = locks.lock("k").on_lost(crate::OnLost::Finish);
            let request = request.idempotent(20 * SECOND).name(name);
            request.at_most_once().recover(SECOND, search)
        };
        let charge = async { Err(LockError::NotInstalled) };
        let first = request("pay", ms(0)).run(charge);
        Box::pin(first).await.unwrap_err();
        sleep(2 * SECOND).await;

        let doubt = locks.doubt("k").await.unwrap().unwrap();
        let wrong_lookup = async { Ok::<_, LockError>(None::<()>) };
        locks.recover(&doubt, wrong_lookup).await.unwrap();

        let other = request("refund", 6 * SECOND);
        let retry = async {
            sleep(SECOND).await;
            assert!(store.lose("k"));
            sleep(SECOND).await;
            Box::pin(request("pay", ms(0)).run(work(ms(0)))).await
        };
        let (other, retry) = tokio::join!(Box::pin(other.run(work(ms(0)))), retry);
        assert!(other.is_err() && retry.is_ok(), "{other:?}, {retry:?}");

        sleep(30 * SECOND).await;
        assert!(locks.doubt("k").await.unwrap().is_none());
    });
}
