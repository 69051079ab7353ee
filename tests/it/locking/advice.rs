//! Triggers the warnings and errors about plain locks, and checks that following their advice
//! works.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime};

use distlock::test_util::{TestStore, follow_tokio_clock};
use distlock::{LockError, LockManager, distributed_lock, key, once};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tracing::Level;

use crate::events::{capture_logs, logs_containing};

const SECOND: Duration = Duration::from_secs(1);

/// Defines a function that takes three seconds, and uses its own name as the key.
macro_rules! slow {
    ($name:ident $($arguments:tt)*) => {
        #[distributed_lock(key = stringify!($name) $($arguments)*)]
        async fn $name() -> Result<(), LockError> {
            sleep(3 * SECOND).await;
            Ok(())
        }
    };
}

async fn start() -> (TestStore, LockManager) {
    capture_logs();
    follow_tokio_clock(SystemTime::now());
    let store = TestStore::new();
    let locks = LockManager::builder().store(store.clone()).build();
    (store, locks.await.unwrap())
}

fn warnings(function: &str) -> Vec<String> {
    logs_containing(Level::WARN, &format!("advice::{function}"))
}

#[tokio::test(start_paused = true)]
async fn replacing_retry_with_wait_lets_every_caller_succeed() {
    slow!(retries, retry = 3);
    slow!(waits, wait = "5s");
    let (_, locks) = start().await;

    let calls = locks.scope(join_all([retries(), retries()])).await;
    let error = calls.into_iter().find_map(Result::err).unwrap().to_string();
    assert!(error.ends_with("replace `retry` with `wait`"), "{error}");

    let calls = locks.scope(join_all([waits(), waits()])).await;
    assert!(calls.iter().all(Result::is_ok), "{calls:?}");
}

#[tokio::test(start_paused = true)]
async fn a_zero_wait_disables_default_retries_but_not_retries_set_on_the_call() {
    follow_tokio_clock(SystemTime::now());
    let builder = LockManager::builder().store(TestStore::new()).retry(5);
    let locks = builder.build().await.unwrap();
    let _held = locks.lock("k").acquire().await.unwrap();

    for (request, expected) in [
        (locks.lock("k"), 6),
        (locks.lock("k").wait(Duration::ZERO), 1),
        (locks.lock("k").wait(Duration::ZERO).retry(2), 3),
    ] {
        let error = request.acquire().await.unwrap_err();
        assert!(
            matches!(error, LockError::Busy { attempts, .. } if attempts == expected),
            "{error}"
        );
    }
}

/// A call that holds a read lock never logs this warning.
#[tokio::test(start_paused = true)]
async fn a_dropped_call_warns_once_unless_on_drop_is_set() {
    slow!(dropped_lock);
    slow!(dropped_permit, permits = 2);
    slow!(chosen_cancel, on_drop = cancel);
    slow!(chosen_finish, on_drop = finish);
    slow!(chosen_read, mode = read);
    let (_, locks) = start().await;

    for _ in 0..2 {
        let calls = async {
            tokio::join!(
                dropped_lock(),
                dropped_permit(),
                chosen_cancel(),
                chosen_finish(),
                chosen_read(),
            )
        };
        timeout(SECOND, locks.scope(calls)).await.unwrap_err();

        sleep(SECOND).await;
        assert!(locks.status("chosen_finish").await.unwrap().is_held());
        sleep(5 * SECOND).await;
    }

    for function in ["dropped_lock", "dropped_permit"] {
        let found = warnings(function);
        assert!(
            matches!(&found[..], [only] if only.contains("`on_drop = finish`")),
            "{found:?}"
        );
    }
    assert_eq!(warnings("chosen_"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_call_stopped_by_a_lost_lock_or_a_shutdown_logs_no_on_drop_warning() {
    slow!(stopped_by_a_loss);
    slow!(stopped_in_a_shutdown);
    let (_, locks) = start().await;

    let outer = locks.lock("outer").max_hold(SECOND);
    let error = outer.run(stopped_by_a_loss()).await.unwrap_err();
    assert!(
        error.to_string().contains("the work may have been done"),
        "{error}"
    );

    let shutdown = async {
        sleep(SECOND).await;
        locks.shutdown(60 * SECOND).await;
    };
    let call = async { timeout(2 * SECOND, locks.scope(stopped_in_a_shutdown())).await };
    tokio::join!(call, shutdown).0.unwrap_err();

    assert_eq!(warnings("stopped_"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_dropped_nested_call_warns_only_if_it_locked_additional_keys() {
    slow!(reenters);

    #[distributed_lock(keys = ["reenters", "added"])]
    async fn adds_a_key() -> Result<(), LockError> {
        sleep(3 * SECOND).await;
        Ok(())
    }

    let (_, locks) = start().await;
    let outer = locks.lock("reenters").run(async {
        timeout(SECOND, reenters()).await.unwrap_err();
        timeout(SECOND, adds_a_key()).await.unwrap_err();
        Ok::<_, LockError>(())
    });
    outer.await.unwrap();

    assert_eq!(warnings("reenters"), [""; 0]);
    assert_eq!(warnings("adds_a_key").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn no_on_drop_warning_is_logged_if_a_leader_task_drops_the_call() {
    slow!(helps_a_leader);
    let (_, locks) = start().await;

    let task = |_| async { timeout(SECOND, helps_a_leader()).await.unwrap_err() };
    locks.scope(locks.lock("leader").lead(task)).await.unwrap();

    assert_eq!(warnings("helps_a_leader"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn the_error_for_a_lost_lock_mentions_that_the_work_may_have_been_done() {
    let (store, locks) = start().await;
    let call = locks.lock("k").run(async {
        store.lose("k");
        Ok::<_, LockError>(())
    });

    let error = call.await.unwrap_err().to_string();
    assert!(error.contains("the work may have been done"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn max_hold_on_a_reentrant_call_logs_a_warning_unless_its_caller_also_sets_max_hold() {
    slow!(unlimited, max_hold = "1s");
    slow!(limited, max_hold = "1s");
    let (_, locks) = start().await;

    for _ in 0..2 {
        locks.lock("unlimited").run(unlimited()).await.unwrap();
    }
    let found = warnings("unlimited");
    assert!(
        matches!(&found[..], [only] if only.contains("on the calling function") && !only.contains("remove")),
        "{found:?}"
    );

    let outer = locks.lock("limited").max_hold(SECOND);
    assert!(outer.run(limited()).await.unwrap_err().is_lost());
    assert_eq!(warnings("limited"), [""; 0]);

    // A longer `max_hold` on the caller causes no warning, because the caller may need the time for
    // its other work.
    let outer = locks.lock("limited").wait(SECOND).max_hold(10 * SECOND);
    outer.run(limited()).await.unwrap();
    assert_eq!(warnings("limited"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn combining_the_once_attribute_with_a_semaphore_limits_concurrency_without_repeating_work() {
    static CHARGES: AtomicU32 = AtomicU32::new(0);

    #[once(key = "order:<id>", idempotent = "24h")]
    #[distributed_lock(key = "provider", global, wait = "30s", permits = 2)]
    async fn pay(id: u32) -> Result<u32, LockError> {
        CHARGES.fetch_add(1, Ordering::Relaxed);
        sleep(SECOND).await;
        Ok(id)
    }

    let (_, locks) = start().await;
    let begin = Instant::now();
    let calls = locks.scope(join_all([1, 2, 3, 1, 2, 3].map(pay))).await;

    assert!(calls.iter().all(Result::is_ok), "{calls:?}");
    assert_eq!(CHARGES.load(Ordering::Relaxed), 3);
    assert!(begin.elapsed() >= 2 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn the_key_macro_escapes_values_the_same_way_as_a_key_template() {
    #[distributed_lock(key = key!("stock:<shop>:<sku>")?)]
    async fn one(shop: u32, sku: &str) -> Result<(), LockError> {
        Ok(())
    }

    #[distributed_lock(
        keys = skus.iter().map(|sku| key!("stock:<shop>:<sku>")).collect::<Result<Vec<_>, _>>()?
    )]
    async fn all(shop: u32, skus: &[&str]) -> Result<(), LockError> {
        Ok(())
    }

    let (_, locks) = start().await;
    let _held = locks.lock("stock:1:3%25").acquire().await.unwrap();
    for (shop, is_free) in [(1, false), (2, true)] {
        assert_eq!(locks.scope(one(shop, "3%")).await.is_ok(), is_free);
        assert_eq!(locks.scope(all(shop, &["a", "3%"])).await.is_ok(), is_free);
    }
}
