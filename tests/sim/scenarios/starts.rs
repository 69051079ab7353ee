//! Tests that a function doesn't start after its lease has expired. The calls use
//! `on_lost = finish`, so nothing would stop a function once it had started.

use std::pin::pin;

use futures_util::FutureExt;
use tokio::time::sleep;

use super::*;
use crate::sim::here;
use crate::sim::logs::on_event;
use crate::{LockRequest, OnLost};

const HOUR: Duration = ms(3_600_000);

fn request(locks: &LockManager) -> LockRequest {
    locks.lock("k").on_lost(OnLost::Finish)
}

fn must_not_start() -> impl Future<Output = Result<(), LockError>> {
    std::future::poll_fn(|_| panic!("the function has started without its lock"))
}

/// The application's logger runs between the grant and the function's first poll.
#[test]
fn function_does_not_start_if_the_lock_is_lost_right_after_it_is_granted() {
    scenario(async |locks, store| {
        let _subscriber = on_event(move |event| {
            if format!("{event:?}").contains("lock acquired") {
                store.lose("k");
            }
        });

        let call = request(&locks).run(must_not_start());
        assert_eq!(loss(call).await.0, LostReason::Gone);
    });
}

#[test]
fn nested_function_does_not_start_if_the_lease_expires_during_result_lookup() {
    scenario(async |locks, store| {
        let outer = request(&locks).run(async {
            store.delay(ms(100));
            let mut nested = pin!(
                request(&locks)
                    .idempotent(HOUR)
                    .name("work")
                    .run(must_not_start())
            );
            assert!(nested.as_mut().now_or_never().is_none());

            here().freeze(ms(60_000));
            nested.await
        });

        assert_eq!(loss(outer).await.0, LostReason::Expired);
    });
}

#[test]
fn function_does_not_start_if_the_lock_is_lost_during_recover() {
    scenario(async |locks, store| {
        let pay = || request(&locks).idempotent(HOUR).name("work").at_most_once();
        let fail = async { Err(LockError::NotInstalled) };
        pay().run(fail).await.unwrap_err();
        sleep(ms(2_000)).await;

        let find_nothing = || async {
            assert!(store.lose("k"));
            Ok(None)
        };
        let retry = pay().recover(ms(1_000), find_nothing).run(must_not_start());
        assert_eq!(loss(retry).await.0, LostReason::Gone);

        // The key must still be in doubt, because a call that has lost its lock isn't allowed to
        // clear an in-doubt key.
        let next = pay().run(work(ms(0))).await;
        assert!(matches!(next, Err(LockError::InDoubt { .. })), "{next:?}");
    });
}
