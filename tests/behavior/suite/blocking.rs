//! Tests locking from synchronous code, with annotated functions and with guards.

use distlock::{BlockingGuard, FencingToken};
use tokio::runtime::{Builder, Handle};

use super::*;

tests![
    blocking_and_async_calls_exclude_each_other_with_or_without_a_runtime,
    a_blocking_call_renews_its_lease_and_fails_if_its_lock_is_revoked,
    dropping_a_guard_or_panicking_releases_the_lock_immediately,
    an_async_call_receives_the_result_that_a_blocking_call_saved(Results),
    blocking_calls_support_reentrancy_and_fencing_tokens,
    shutdown_waits_for_a_blocking_function_to_finish
];

/// Runs `work` under the lock `k`. This also checks that a blocking function's body may borrow from
/// its caller and doesn't have to be `Send`.
#[distributed_lock(key = "k", global, blocking, ttl = SHORT_TTL, wait = LONG, manager = locks, lease = lease)]
fn locked(locks: &LockManager, work: &mut dyn FnMut(&Lease) -> Outcome) -> Outcome {
    work(&lease)
}

/// Runs `work` on a thread that has no Tokio runtime.
async fn on_plain_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let thread = std::thread::spawn(work);
    tokio::task::spawn_blocking(|| thread.join().unwrap())
        .await
        .unwrap()
}

async fn blocking_and_async_calls_exclude_each_other_with_or_without_a_runtime(cx: &Context) {
    for mut runtime in [
        None,
        Some(Builder::new_current_thread()),
        Some(Builder::new_multi_thread()),
    ] {
        let (builder, holder) = (cx.builder(), hold(cx.other.lock("k").wait(LONG)).await);
        let (other, lease, has_runtime) =
            (cx.other.clone(), holder.lease().clone(), runtime.is_some());
        let (is_refused, was_refused) = oneshot::channel();
        let work = move || {
            let locks = builder.build_blocking().unwrap();
            assert!(locks.lock("k").acquire_blocking().unwrap_err().is_busy());
            is_refused.send(()).unwrap();
            let mut body = |_: &Lease| {
                assert!(!lease.is_held(), "two bodies at once");
                assert_eq!(
                    Handle::try_current().is_ok(),
                    has_runtime,
                    "the body sees only its caller's runtime"
                );
                assert!(other.lock("k").acquire_blocking().unwrap_err().is_busy());
                Ok(7)
            };
            // Make enough calls within a single poll to exhaust Tokio's cooperative scheduling
            // budget.
            (0..20).for_each(|_| assert_eq!(locked(&locks, &mut body).unwrap(), 7));
        };
        let caller = on_plain_thread(move || match &mut runtime {
            // The runtime is built without I/O or timer drivers, because a blocking call must not
            // depend on them.
            Some(runtime) => runtime
                .build()
                .unwrap()
                .block_on(async { tokio::spawn(async { work() }).await.unwrap() }),
            None => work(),
        });
        tokio::join!(caller, async {
            was_refused.await.unwrap();
            holder.release().await.unwrap();
        });
    }
}

async fn a_blocking_call_renews_its_lease_and_fails_if_its_lock_is_revoked(cx: &Context) {
    let (locks, (is_renewed, was_renewed)) = (cx.locks.clone(), oneshot::channel());
    let mut is_renewed = Some(is_renewed);
    let caller = on_plain_thread(move || {
        locked(&locks, &mut |lease| {
            // Sleep for a full ttl, so that the lock survives only if it is renewed.
            std::thread::sleep(SHORT_TTL);
            is_renewed.take().unwrap().send(lease.is_held()).unwrap();
            while lease.is_held() {
                std::thread::sleep(Duration::from_millis(20));
            }
            Ok(1)
        })
    });
    let (outcome, ()) = tokio::join!(caller, async {
        assert!(was_renewed.await.unwrap());
        cx.other.revoke("k").await.unwrap();
    });
    assert_eq!(lost(outcome), LostReason::Revoked);
}

async fn dropping_a_guard_or_panicking_releases_the_lock_immediately(cx: &Context) {
    let (locks, other) = (cx.locks.clone(), cx.other.clone());
    on_plain_thread(move || {
        let is_free = || {
            other
                .lock("k")
                .acquire_blocking()
                .and_then(BlockingGuard::release)
                .unwrap();
        };
        for _ in 0..5 {
            drop(locks.lock("k").wait(LONG).acquire_blocking().unwrap());
            is_free();
        }
        let panics = || {
            locked(&locks, &mut |_| {
                std::panic::resume_unwind(Box::new("in the body"))
            })
        };
        let panic = std::panic::catch_unwind(std::panic::AssertUnwindSafe(panics)).unwrap_err();
        assert_eq!(panic.downcast_ref(), Some(&"in the body"));
        is_free();
    })
    .await;
}

async fn an_async_call_receives_the_result_that_a_blocking_call_saved(cx: &Context) {
    #[distributed_lock(key = "k", global, blocking, wait = LONG, idempotent = "1h", skip(value), name = "pay", manager = locks)]
    fn charge(locks: &LockManager, value: u32) -> Outcome {
        Ok(value)
    }
    let locks = cx.locks.clone();
    assert_eq!(
        on_plain_thread(move || [1, 2].map(|value| charge(&locks, value).unwrap())).await,
        [1, 1]
    );
    assert_eq!(
        cx.other
            .lock("k")
            .idempotent(TTL)
            .name("pay")
            .run(returns(3))
            .await
            .unwrap(),
        1
    );
}

async fn blocking_calls_support_reentrancy_and_fencing_tokens(cx: &Context) {
    #[distributed_lock(key = "k", global, blocking, manager = locks, fencing_token = token)]
    fn token_of(locks: &LockManager) -> Result<FencingToken, LockError> {
        Ok(token)
    }
    let locks = cx.locks.clone();
    let first = on_plain_thread(move || {
        let first = token_of(&locks).unwrap();
        locked(&locks, &mut |_| {
            token_of(&locks).map(|nested| u32::from(nested > first))
        })
        .map(|is_higher| (first, is_higher))
    });
    let (first, is_higher) = first.await.unwrap();
    assert_eq!(is_higher, 1);
    let (locks, guard) = (cx.locks.clone(), hold(cx.locks.lock("k").wait(LONG)).await);
    assert!(
        guard
            .lease()
            .spawn_blocking(move || token_of(&locks))
            .await
            .unwrap()
            .unwrap()
            > first
    );
}

async fn shutdown_waits_for_a_blocking_function_to_finish(cx: &Context) {
    let locks = cx.manager().await;
    on_plain_thread(move || {
        let mut shutdown = None;
        let mut body = |lease: &Lease| {
            let closing = locks.clone();
            shutdown = Some(std::thread::spawn(move || closing.shutdown_blocking(LONG)));
            while lease.stopping().now_or_never().is_none() {
                std::thread::sleep(Duration::from_millis(5));
            }
            locks
                .lock("further")
                .acquire_blocking()?
                .release()
                .map(|()| 7)
        };
        assert_eq!(locked(&locks, &mut body).unwrap(), 7);
        shutdown.unwrap().join().unwrap();
        assert!(matches!(
            locked(&locks, &mut |_| Ok(1)),
            Err(LockError::ShuttingDown)
        ));
    })
    .await;
}
