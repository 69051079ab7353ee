//! Tests for `crash_at_each_await`.

use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;

use distlock::test_util::crash_at_each_await;
use futures_util::FutureExt;
use tokio::task::yield_now;

use super::*;

#[derive(Default)]
struct Shop {
    charges: AtomicU32,
    bookings: AtomicU32,
    /// Whether `recover` does the rest of the interrupted work.
    is_booked_by_recover: bool,
    /// Whether the provider's response is lost.
    times_out: bool,
}

impl Shop {
    #[once(key = "order:<id>", recover = self.find_charge(), settle = "20s", idempotent = "24h", skip(self))]
    async fn pay(&self, id: u64) -> Result<(), LockError> {
        yield_now().await;
        self.charges.fetch_add(1, Ordering::Relaxed);
        if self.times_out {
            return Err(LockError::NotInstalled);
        }

        yield_now().await;
        self.bookings.store(1, Ordering::Relaxed);
        Ok(())
    }

    async fn find_charge(&self) -> Result<Option<()>, LockError> {
        yield_now().await;
        let is_charged = self.state().0 > 0;
        if is_charged && self.is_booked_by_recover {
            self.bookings.store(1, Ordering::Relaxed);
        }
        Ok(is_charged.then_some(()))
    }

    /// Returns the number of charges and the number of bookings.
    fn state(&self) -> (u32, u32) {
        let [charges, bookings] = [&self.charges, &self.bookings];
        (
            charges.load(Ordering::Relaxed),
            bookings.load(Ordering::Relaxed),
        )
    }

    async fn retry_and_check(&self, store: TestStore) {
        let locks = LockManager::builder().store(store).build().await.unwrap();
        locks.scope(self.pay(42)).await.unwrap();
        assert!(
            self.state() == (1, 1),
            "charges and bookings: {:?}",
            self.state()
        );
    }
}

/// Runs a scenario that is expected to fail, and returns its panic message.
async fn failure(scenario: impl AsyncFnMut(TestStore)) -> String {
    follow_tokio_clock(SystemTime::now());
    let outcome = AssertUnwindSafe(crash_at_each_await(scenario)).catch_unwind();
    let panic = outcome.await.unwrap_err();
    match panic.downcast::<String>() {
        Ok(text) => *text,
        Err(panic) => (*panic.downcast::<&str>().unwrap()).to_owned(),
    }
}

#[tokio::test(start_paused = true)]
async fn the_crash_test_detects_a_recover_function_that_leaves_the_work_incomplete() {
    let message = failure(async |store| {
        let shop = Shop::default();
        store.crash(|_| shop.pay(42)).await;
        shop.retry_and_check(store).await;
    });

    assert_eq!(
        message.await,
        "the scenario failed after a crash at await 2 after the acquisition of `order:42`: \
         charges and bookings: (1, 0)"
    );
}

/// Each expected state is a tuple of the number of charges, the number of bookings, and the state
/// of the key (free, in doubt, or with a saved result).
#[rstest::rstest]
#[case::success(false, &[(0, 0, "free"), (0, 0, "doubt"), (1, 0, "doubt"), (1, 1, "doubt"), (1, 1, "result")])]
#[case::error(true, &[(0, 0, "free"), (0, 0, "doubt"), (1, 0, "doubt")])]
#[tokio::test(start_paused = true)]
async fn a_correct_function_passes_at_every_crash_point(
    #[case] times_out: bool,
    #[case] expected: &[(u32, u32, &str)],
) {
    follow_tokio_clock(SystemTime::now());
    let mut states = BTreeSet::new();

    crash_at_each_await(async |store| {
        let mut shop = Shop {
            is_booked_by_recover: true,
            times_out,
            ..Shop::default()
        };
        let locks = LockManager::builder()
            .store(store.clone())
            .build()
            .await
            .unwrap();
        store.crash(|_| locks.scope(shop.pay(42))).await;

        let has_result = locks.status("order:42").await.unwrap().result.is_some();
        let key = match locks.doubt("order:42").await.unwrap() {
            Some(_) => "doubt",
            None if has_result => "result",
            None => "free",
        };
        states.insert((shop.state().0, shop.state().1, key));

        shop.times_out = false;
        shop.retry_and_check(store).await;
    })
    .await;

    assert_eq!(states, expected.iter().copied().collect());
}

#[tokio::test(start_paused = true)]
async fn a_crash_test_fails_if_it_never_simulates_a_crash_on_the_given_store() {
    let message = failure(async |_| ()).await;
    assert!(message.contains("never called `crash`"), "{message}");

    let message = failure(async |store| store.crash(|_| yield_now()).await).await;
    assert!(message.contains("could not simulate a crash"), "{message}");

    let elsewhere = async |store: TestStore| {
        let (locks, shop) = (LockManager::in_memory(), Shop::default());
        store.crash(|_| locks.scope(shop.pay(42))).await;
    };
    let message = failure(elsewhere).await;
    assert!(message.contains("on another store"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn a_failed_crash_test_suggests_removing_start_paused_only_if_the_clock_jumped() {
    #[once(key = "order", max_hold = "1m", on_drop = cancel, idempotent = "24h")]
    async fn wait_for_socket() -> Result<(), LockError> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await;
        listener.unwrap().accept().await.unwrap();
        Ok(())
    }

    follow_tokio_clock(SystemTime::now());
    for has_socket in [true, false] {
        let rounds = crash_at_each_await(async |store| {
            let shop = Shop::default();
            store.crash(|_| shop.pay(1)).await;

            let locks = LockManager::builder().store(store).build().await.unwrap();
            if has_socket {
                locks.scope(wait_for_socket()).await.unwrap();
            }
            locks.scope(shop.pay(1)).await.unwrap();
            assert_eq!(shop.state(), (1, 1));
        });

        let panic = AssertUnwindSafe(rounds).catch_unwind().await.unwrap_err();
        let text = panic.downcast::<String>().unwrap();
        assert_eq!(text.contains("remove `start_paused`"), has_socket, "{text}");
    }
}

#[once(key = "order", global, blocking, idempotent = "24h")]
fn pay_blocking() -> Result<(), LockError> {
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_crash_test_of_a_blocking_function_fails() {
    let message = failure(async |store| store.crash(async |_| pay_blocking()).await).await;
    assert!(message.contains("is `blocking`"), "{message}");
}

#[tokio::test]
#[should_panic = "is `blocking`"]
async fn a_single_crash_of_a_blocking_function_fails_instead_of_hanging() {
    TestStore::new().crash(async |_| pay_blocking()).await;
}

#[tokio::test(start_paused = true)]
async fn a_crash_test_accepts_a_plain_blocking_lock_inside_the_call() {
    #[distributed_lock(key = "log", global, blocking)]
    fn write_log() -> Result<(), LockError> {
        Ok(())
    }

    #[once(key = "order", global, idempotent = "24h")]
    async fn pay() -> Result<(), LockError> {
        write_log()
    }

    follow_tokio_clock(SystemTime::now());
    let mut rounds = 0;
    crash_at_each_await(async |store| {
        store.crash(|_| pay()).await;
        rounds += 1;
    })
    .await;
    assert!(rounds > 2, "{rounds}");
}

#[tokio::test(start_paused = true)]
async fn a_suspended_lock_survives_a_crash() {
    follow_tokio_clock(SystemTime::now());
    let mut resumed = 0;
    crash_at_each_await(async |store| {
        let mut ticket = None;
        let hold = async |locks: LockManager| {
            let guard = locks.lock("seat").acquire().await.unwrap();
            ticket = guard.suspend(Duration::from_secs(600)).await.ok();
            yield_now().await;
        };
        store.crash(hold).await;

        if let Some(ticket) = ticket {
            let locks = LockManager::builder().store(store).build().await.unwrap();
            drop(locks.lock("seat").resume(&ticket).acquire().await.unwrap());
            resumed += 1;
        }
    })
    .await;
    assert!(resumed > 0);
}

#[tokio::test(start_paused = true)]
async fn a_scenario_can_crash_twice() {
    follow_tokio_clock(SystemTime::now());
    crash_at_each_await(async |store| {
        let shop = Shop {
            is_booked_by_recover: true,
            ..Shop::default()
        };
        store.crash(|_| shop.pay(42)).await;
        store.crash(|_| shop.pay(42)).await;
        shop.retry_and_check(store).await;
    })
    .await;
}

#[tokio::test]
async fn a_failing_test_store_also_fails_an_operators_requests() {
    let store = TestStore::new();
    let locks = LockManager::builder()
        .store(store.clone())
        .build()
        .await
        .unwrap();
    store.fail(u32::MAX);
    locks.status("order").await.unwrap_err();
    locks.revoke("order").await.unwrap_err();
}

#[tokio::test]
async fn a_blocking_function_on_its_own_thread_can_be_crashed_before_its_save() {
    #[once(key = "order", global, blocking, manager = locks, idempotent = "24h")]
    fn pay(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }

    let store = TestStore::new();
    store
        .crash(|locks| tokio::task::spawn_blocking(move || pay(&locks)))
        .await;

    let locks = LockManager::builder().store(store).build().await.unwrap();
    assert!(locks.doubt("order").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_crashed_calls_permit_does_not_exclude_the_other_permits() {
    #[distributed_lock(key = "mail", global, permits = 2, min_hold = "1m", wait = "0s")]
    async fn send() -> Result<(), LockError> {
        Ok(())
    }

    follow_tokio_clock(SystemTime::now());
    crash_at_each_await(async |store| {
        store.crash(|_| send()).await;
        let locks = LockManager::builder().store(store).build().await.unwrap();
        locks.scope(send()).await.unwrap();
    })
    .await;
}

/// This only has to compile. The lookup's error isn't `Send`, so it mustn't be held across an await.
#[test]
fn a_call_is_send_even_if_the_error_of_its_lookup_is_not() {
    #[derive(Debug)]
    struct PayError;

    impl From<LockError> for PayError {
        fn from(_: LockError) -> PayError {
            PayError
        }
    }

    impl From<Box<dyn std::error::Error>> for PayError {
        fn from(_: Box<dyn std::error::Error>) -> PayError {
            PayError
        }
    }

    #[once(key = "order", global, recover = std::future::poll_fn(find), settle = "1m", idempotent = "24h")]
    async fn pay() -> Result<(), PayError> {
        Ok(())
    }

    fn find(
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Result<Option<()>, Box<dyn std::error::Error>>> {
        std::task::Poll::Ready(Ok(None))
    }

    drop(pay().boxed());
}
