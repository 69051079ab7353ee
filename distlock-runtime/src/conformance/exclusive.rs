//! The rules for locks that one caller holds alone. Every store has them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::{
    LONG, Rule, SHORT, acquire, free, granted, granted_in_the_end, joined, lock, not_released, not_renewed, refused,
    release_all, released, renew_all, renewed, rules, settle,
};
use crate::store::{Acquired, Lock, Store};

pub(super) fn rules(store: &Arc<dyn Store>) -> Vec<Rule> {
    rules!(
        store,
        a_lock_has_one_holder,
        a_lock_with_our_token_is_ours,
        only_the_holder_releases_a_lock,
        only_the_holder_renews_a_lock,
        a_free_lock_goes_to_one_of_many_callers,
        each_text_of_up_to_1024_bytes_is_a_key_of_its_own,
        a_lease_lasts_for_its_ttl,
        a_lock_ends_unless_it_is_renewed,
        a_dropped_acquire_sets_no_lock_after_its_release,
        each_of_many_locks_has_its_answer,
        several_locks_are_acquired_or_none,
    )
}

async fn a_lock_has_one_holder(store: Arc<dyn Store>) {
    let key = "conformance:one-holder";
    let (anna, ben) = (lock(key, "anna"), lock(key, "ben"));
    granted(&store, anna).await;
    let refusal = refused(&store, ben).await;
    assert_eq!((refusal.index, refusal.holder.as_str()), (0, "anna"), "a refusal names the holder");
    let is_rest = |remaining| remaining > LONG / 2 && remaining <= LONG;
    assert!(is_rest(refusal.remaining), "{refusal:?} must have the rest of a lease of {LONG:?}");
    renewed(&store, anna).await;
    assert!(is_rest(refused(&store, ben).await.remaining), "`renew` must start the lease again, and not add to it");
    released(&store, anna).await;
    granted_in_the_end(&store, &[ben]).await;
    released(&store, ben).await;
}

async fn a_free_lock_goes_to_one_of_many_callers(store: Arc<dyn Store>) {
    let key = "conformance:race";
    for _ in 0..10 {
        let race = [(); 10].map(|()| {
            let (store, lock) = (store.clone(), lock(key, "anna"));
            tokio::spawn(async move { (lock, matches!(acquire(&store, &[lock]).await, Acquired::Granted(_))) })
        });
        let (callers, held): (Vec<_>, Vec<_>) = join_all(race.map(joined)).await.into_iter().unzip();
        // A store on several servers may refuse all of them.
        let holders = held.iter().filter(|held| **held).count();
        assert!(holders < 2, "`acquire` granted `{key}` to {holders} callers; compare and set in one step");
        release_all(&store, &callers, &held).await;
        free(&store, key).await;
    }
}

async fn each_text_of_up_to_1024_bytes_is_a_key_of_its_own(store: Arc<dyn Store>) {
    let short =
        ["a", "A", "ä", "ö", "🔒", "🔑", "a ", "/a", ".a", "_a", ":a"].map(|end| format!("conformance:key:{end}"));
    let long = ["a", "b"].map(|end| format!("{:-<1023}{end}", "conformance:key:"));
    let keys = [&short[..], &long].concat();
    let locks: Vec<_> = keys.iter().map(|key| Lock { key, ..lock("", "anna") }).collect();
    for lock in &locks {
        let (key, length) = (lock.key, lock.key.len());
        let is_free = matches!(acquire(&store, &[*lock]).await, Acquired::Granted(_));
        assert!(is_free, "`acquire` takes `{key:.30}` ({length} bytes) for another key; compare all bytes");
    }
    release_all(&store, &locks, &[true; 10]).await;
}

/// An answer may be lost, so that the caller asks again.
async fn a_lock_with_our_token_is_ours(store: Arc<dyn Store>) {
    let key = "conformance:ours";
    let anna = lock(key, "anna");
    granted(&store, Lock { ttl: SHORT, ..anna }).await;
    granted(&store, anna).await;
    sleep(SHORT * 4 / 3).await;
    refused(&store, lock(key, "ben")).await;
    released(&store, anna).await;
    free(&store, key).await;
}

async fn only_the_holder_releases_a_lock(store: Arc<dyn Store>) {
    let key = "conformance:release";
    let (anna, ben) = (lock(key, "anna"), lock(key, "ben"));
    granted(&store, anna).await;
    not_released(&store, ben).await;
    released(&store, anna).await;
    not_released(&store, anna).await;
    free(&store, key).await;
}

async fn only_the_holder_renews_a_lock(store: Arc<dyn Store>) {
    let key = "conformance:renewal";
    let (anna, ben) = (lock(key, "anna"), lock(key, "ben"));
    not_renewed(&store, ben).await;
    granted(&store, anna).await;
    not_renewed(&store, ben).await;
    renewed(&store, anna).await;
    released(&store, anna).await;
}

async fn a_lock_ends_unless_it_is_renewed(store: Arc<dyn Store>) {
    let key = "conformance:expiry";
    let (anna, ben) = (Lock { ttl: SHORT, ..lock(key, "anna") }, lock(key, "ben"));
    granted(&store, anna).await;
    let mut begun = Instant::now();
    for _ in 0..4 {
        sleep(SHORT / 3).await;
        begun = Instant::now();
        renewed(&store, anna).await;
        if matches!(acquire(&store, &[ben]).await, Acquired::Granted(_)) {
            // Only a very slow machine takes a whole ttl for two requests.
            assert!(begun.elapsed() >= SHORT, "`acquire` granted `{key}` {:?} after its renewal", begun.elapsed());
            break;
        }
    }
    granted_after_the_ttl(&store, ben, begun).await;
    not_renewed(&store, anna).await;
    not_released(&store, anna).await;
    released(&store, ben).await;
}

async fn a_lease_lasts_for_its_ttl(store: Arc<dyn Store>) {
    let key = "conformance:ttl";
    let (begun, ben) = (Instant::now(), lock(key, "ben"));
    granted(&store, Lock { ttl: SHORT, ..lock(key, "anna") }).await;
    granted_after_the_ttl(&store, ben, begun).await;
    released(&store, ben).await;
}

/// Acquires a lock after a lease that began at `begun`, with the ttl `SHORT`.
async fn granted_after_the_ttl(store: &Arc<dyn Store>, lock: Lock<'_>, begun: Instant) {
    let promised = match acquire(store, &[lock]).await {
        Acquired::Refused(refusal) => begun.elapsed() + refusal.remaining,
        Acquired::Granted(_) | Acquired::Done(_) => SHORT,
    };
    granted_in_the_end(store, &[lock]).await;
    let lease = promised.min(begun.elapsed());
    // The clock of a server may count in milliseconds.
    let is_whole = lease + Duration::from_millis(10) > SHORT;
    assert!(is_whole, "a lease with a ttl of {SHORT:?} ends after {lease:?}; don't round the ttl down");
}

async fn a_dropped_acquire_sets_no_lock_after_its_release(store: Arc<dyn Store>) {
    let key = "conformance:dropped-acquire";
    let anna = [lock(key, "anna")];
    // This polls once.
    drop(store.acquire(&anna).now_or_never());
    settle(&store, &anna).await;
    // If a request is still on its way, it arrives now.
    sleep(Duration::from_millis(500)).await;
    let ben = lock(key, "ben");
    let is_free = matches!(acquire(&store, &[ben]).await, Acquired::Granted(_));
    assert!(is_free, "a dropped `acquire` set `{key}` after `release`; wait for it there, or answer `settled: false`");
    released(&store, ben).await;
}

async fn each_of_many_locks_has_its_answer(store: Arc<dyn Store>) {
    let keys: Vec<_> = (0..600).map(|number| format!("conformance:many:{number}")).collect();
    let locks: Vec<_> = keys.iter().map(|key| Lock { key, ..lock("", "anna") }).collect();
    // One by one, a busy server would take longer than the first lease lasts.
    for chunk in locks.chunks(15) {
        join_all(chunk.iter().step_by(3).map(|lock| granted(&store, *lock))).await;
    }
    let held: Vec<_> = (0..600).map(|number| number % 3 == 0).collect();
    renew_all(&store, &locks, &held).await;
    release_all(&store, &locks, &held).await;
}

async fn several_locks_are_acquired_or_none(store: Arc<dyn Store>) {
    let keys = ["conformance:several:1", "conformance:several:2", "conformance:several:3"];
    let (first, ben) = (lock(keys[0], "anna"), lock(keys[1], "ben"));
    let anna = keys.map(|key| Lock { key, ..first });
    granted(&store, ben).await;
    match acquire(&store, &anna).await {
        Acquired::Refused(refusal) => {
            assert_eq!((refusal.index, refusal.holder.as_str()), (1, "ben"), "a refusal names the lock and its holder");
        }
        other => panic!("a lock has two holders: {other:?}"),
    }
    free(&store, keys[0]).await;
    free(&store, keys[2]).await;
    released(&store, ben).await;
    // An answer may be lost, so that the caller asks again.
    for _ in 0..2 {
        granted_in_the_end(&store, &anna).await;
    }
    release_all(&store, &anna, &[true; 3]).await;
}
