//! Tests that the simulation notices a violation of the rules in `sim/tokens.rs`.

use super::slow_store::with_slow_store;
use super::*;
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
