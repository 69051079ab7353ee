//! Tests that nested calls which could deadlock are reported before a deadlock happens.

use std::panic::{AssertUnwindSafe, catch_unwind};

use distlock::test_util::assert_lock_order;
use distlock::{LockError, LockManager, distributed_lock};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tracing::Level;

use crate::events::{capture_logs, logs_containing};

type Work = BoxFuture<'static, Result<(), LockError>>;

macro_rules! locked {
    ($name:ident, $id:ident, $($argument:tt)*) => {
        fn $name($id: u8, work: Work) -> Work {
            #[distributed_lock($($argument)*)]
            async fn $name($id: u8, work: Work) -> Result<(), LockError> {
                work.await
            }
            $name($id, work).boxed()
        }
    };
}

locked!(order, id, key = "order:<id>", wait = "1m");
locked!(stock, id, key = "stock:<id>", wait = "1m");
locked!(read_stock, id, key = "stock:{id}", wait = "1m", mode = read);
locked!(try_order, id, key = "order:<id>", retry = 1);
locked!(user, id, key = format!("user:{id}"), wait = "1m");
locked!(tenant, id, key = "<id>", wait = "1m");
locked!(shop, id, key = "<id>", wait = "1m");
locked!(both, id, keys = ["stock:<id>", "order:<id>"], wait = "1m");
locked!(
    varying,
    id,
    keys = ["<id>:a", "5:<id>", "5:x<id>"],
    wait = "1m"
);
locked!(logged, id, key = "logged:<id>", wait = "1m");

fn done() -> Work {
    async { Ok(()) }.boxed()
}

/// Runs the calls sequentially, so that none of them ever waits, and returns the warnings.
async fn warnings(calls: impl IntoIterator<Item = Work>) -> Vec<String> {
    let locks = LockManager::in_memory();
    for call in calls {
        locks.scope(call).await.unwrap();
    }
    let text = catch_unwind(AssertUnwindSafe(|| assert_lock_order(&locks)))
        .err()
        .map(Box::<dyn std::any::Any + Send>::downcast::<String>);
    text.map_or(Vec::new(), |text| {
        text.unwrap()
            .replace("it::locking::lock_order::", "")
            .lines()
            .map(str::to_owned)
            .collect()
    })
}

#[tokio::test]
async fn nesting_in_opposite_orders_warns_once_and_names_both_functions() {
    let calls = (0..3).flat_map(|id| {
        [
            order(id, stock(9, done())),
            read_stock(8, order(id, done())),
        ]
    });
    let expected = "nested locks can deadlock: `order` holds `order:*` while `stock` waits for `stock:*`, and `read_stock` holds \
                    `stock:*` while `order` waits for `order:*`; acquire the locks in a single call with `keys = [..]`";
    let found = warnings(calls).await;
    assert!(
        matches!(&found[..], [only] if only.starts_with(expected)),
        "{found:?}"
    );
}

#[tokio::test]
async fn lock_order_cycles_of_any_length_log_a_deadlock_warning() {
    let three = [
        order(1, stock(1, done())),
        stock(1, user(1, done())),
        user(1, order(1, done())),
    ];
    let found = warnings(three).await;
    assert!(
        matches!(&found[..], [only] if only.matches(" holds ").count() == 3),
        "{found:?}"
    );
    assert_eq!(warnings([order(1, order(2, done()))]).await.len(), 1);
    for calls in [
        [both(1, done()), stock(2, order(2, done()))],
        [stock(2, order(2, done())), both(1, done())],
    ] {
        let found = warnings(calls).await;
        assert!(
            matches!(&found[..], [only] if only.contains("`both` acquires `order:*` before `stock:*`")),
            "{found:?}"
        );
    }
}

#[tokio::test]
async fn locks_that_are_always_acquired_in_the_same_order_cause_no_warning() {
    let calls = [
        order(1, stock(1, user(1, done()))),
        order(2, user(2, done())),
        // Reentrant calls and calls without the `wait` option never wait for a lock, so they can't
        // cause a deadlock.
        order(1, stock(1, order(1, done()))),
        both(1, stock(1, order(1, done()))),
        order(1, both(1, done())),
        stock(1, try_order(1, done())),
        tenant(1, shop(2, done())),
        varying(1, done()),
        varying(9, done()),
    ];
    assert_eq!(warnings(calls).await, [""; 0]);
}

#[tokio::test]
async fn the_deadlock_warning_is_logged_only_once() {
    capture_logs();
    warnings((1..4).map(|id| logged(id, logged(0, done())))).await;
    assert_eq!(logs_containing(Level::WARN, "holds `logged:*`").len(), 1);
}

#[tokio::test]
async fn a_busy_error_lists_the_keys_that_its_task_holds() {
    let locks = LockManager::in_memory();
    let _holder = locks.lock("order:1").acquire().await.unwrap();
    let error = locks
        .scope(user(2, stock(7, try_order(1, done()))))
        .await
        .unwrap_err();
    assert!(
        matches!(&error, LockError::Busy { held, .. } if **held == ["user:2", "stock:7"]),
        "{error}"
    );
    assert!(
        error
            .to_string()
            .contains("while this task holds `user:2`, `stock:7`; if the holder is waiting"),
        "{error}"
    );
    assert!(
        !locks
            .scope(try_order(1, done()))
            .await
            .unwrap_err()
            .to_string()
            .contains("deadlock")
    );
}
