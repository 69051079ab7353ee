//! Tests the rules in `sim/tokens.rs`, and that the simulation notices a violation of them.

use super::slow_store::with_slow_store;
use super::*;
use crate::Release;
use crate::store::{Lock, Store};

#[test]
#[should_panic(expected = "`k` is released while its lease is held")]
fn releasing_a_held_lease_fails_the_simulation() {
    with_slow_store(async |locks, store| {
        let guard = locks.lock("k").acquire().await.unwrap();
        let lock = Lock::new("k", guard.lease().token(), ms(1_000));
        store.release(&[lock], &|_, _| ()).await;
    });
}

#[test]
#[should_panic(expected = "`k` is requested with a token that was released")]
fn reusing_a_released_token_fails_the_simulation() {
    with_slow_store(async |_, store| {
        let lock = Lock::new("k", "token", ms(1_000));
        store.release(&[lock], &|_, _| ()).await;
        drop(store.acquire(&[lock]).await);
    });
}

/// The store may have rolled back the refused request, as Redlock does on a minority of servers.
#[test]
fn a_request_that_is_repeated_after_a_background_release_has_a_new_token() {
    with_slow_store(async |locks, store| {
        store.lose_next("release");
        let first = locks.lock("k").release(Release::Background);
        first.run(work(ms(0))).await.unwrap();

        store.take_requests();
        locks.lock("k").retry(0).run(work(ms(0))).await.unwrap();

        let mut requests = store.take_requests();
        requests.retain(|(method, _)| *method == "acquire");
        assert_eq!(requests.len(), 2, "{requests:?}");
        assert_ne!(requests[0], requests[1]);
    });
}
