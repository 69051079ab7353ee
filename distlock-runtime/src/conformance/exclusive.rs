//! The rules for exclusive locks, which every store must support.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::{LONG, Rule, SHORT, Tested, joined, rules, short};
use crate::store::Lock;

pub(super) fn rules(store: &Tested) -> Vec<Rule> {
    rules!(
        store,
        a_lock_has_one_holder,
        the_same_token_can_reacquire_a_lock,
        only_the_holder_releases_a_lock,
        only_the_holder_renews_a_lock,
        a_free_lock_goes_to_one_of_many_callers,
        keys_of_up_to_1024_bytes_never_collide,
        a_lease_lasts_for_its_ttl,
        a_lock_expires_unless_it_is_renewed,
        a_cancelled_acquire_has_no_effect_after_release,
        each_lock_in_a_batch_gets_a_reply,
        acquiring_several_locks_is_all_or_nothing,
    )
}

async fn a_lock_has_one_holder(store: Tested) {
    let anna = store.lock("anna");
    let ben = store.lock("ben");
    store.granted(anna).await;

    let refusal = store.refused(ben).await;
    assert_eq!(
        (refusal.index, refusal.holder.as_str()),
        (0, "anna"),
        "`acquire` returned a `Refusal` with the wrong `index` or `holder`"
    );
    let is_rest = |remaining| remaining > LONG / 2 && remaining <= LONG;
    assert!(
        is_rest(refusal.remaining),
        "expected `remaining` to be the time left on the holder's {LONG:?} lease, but got \
         {refusal:?}"
    );

    store.renewed(anna).await;
    assert!(
        is_rest(store.refused(ben).await.remaining),
        "the lease has the wrong time remaining after a renewal; `renew` must reset the remaining \
         time to the ttl instead of adding to it"
    );

    store.released(anna).await;
    store.eventually_granted(&[ben]).await;
    store.released(ben).await;
}

async fn a_free_lock_goes_to_one_of_many_callers(store: Tested) {
    for _ in 0..10 {
        let race = [(); 10].map(|()| {
            let lock = store.lock("anna");
            let store = store.clone();
            tokio::spawn(async move { (lock, store.is_granted(lock).await) })
        });
        let (callers, held): (Vec<_>, Vec<_>) =
            join_all(race.map(joined)).await.into_iter().unzip();

        // Zero holders is valid too, because a store with several servers may refuse every caller.
        let holders = held.iter().filter(|held| **held).count();
        assert!(
            holders < 2,
            "`acquire` granted an exclusive lock to {holders} concurrent callers; check and set \
             the lock atomically"
        );

        store.release_all(&callers, &held).await;
        store.free().await;
    }
}

async fn keys_of_up_to_1024_bytes_never_collide(store: Tested) {
    let short = ["a", "A", "ä", "ö", "🔒", "🔑", "a ", "/a", ".a", "_a", ":a"]
        .map(|end| format!("conformance:key:{end}"));
    let long = ["a", "b"].map(|end| format!("{:-<1023}{end}", "conformance:key:"));
    let keys = [&short[..], &long].concat();
    let locks: Vec<_> = keys
        .iter()
        .map(|key| Lock {
            key,
            ..store.lock("anna")
        })
        .collect();

    for lock in &locks {
        let key = lock.key;
        let length = lock.key.len();
        let is_free = store.is_granted(*lock).await;
        assert!(
            is_free,
            "`acquire` confused the key `{key:.30}` ({length} bytes) with another key; compare \
             keys byte for byte, without truncating or normalizing them"
        );
    }

    store.release_all(&locks, &vec![true; locks.len()]).await;
}

/// `acquire` must be idempotent, because a caller retries after a lost reply.
async fn the_same_token_can_reacquire_a_lock(store: Tested) {
    let anna = store.lock("anna");
    store.granted(short(anna)).await;
    store.granted(anna).await;

    // The second `acquire` must have restarted the lease with its own, longer ttl.
    sleep(SHORT * 4 / 3).await;
    store.held().await;

    store.released(anna).await;
    store.free().await;
}

async fn only_the_holder_releases_a_lock(store: Tested) {
    let anna = store.lock("anna");
    let ben = store.lock("ben");

    store.granted(anna).await;
    store.not_released(ben).await;

    store.released(anna).await;
    store.not_released(anna).await;
    store.free().await;
}

async fn only_the_holder_renews_a_lock(store: Tested) {
    let anna = store.lock("anna");
    let ben = store.lock("ben");

    store.not_renewed(ben).await;
    store.granted(anna).await;
    store.not_renewed(ben).await;
    store.renewed(anna).await;
    store.released(anna).await;
}

async fn a_lock_expires_unless_it_is_renewed(store: Tested) {
    let anna = short(store.lock("anna"));
    let ben = store.lock("ben");
    store.granted(anna).await;

    let mut begun = Instant::now();
    for _ in 0..4 {
        sleep(SHORT / 3).await;
        begun = Instant::now();
        store.renewed(anna).await;
        if store.is_granted(ben).await {
            // A second caller acquired the lock right after its renewal. That is valid only if the
            // lease expired between the two requests, which can happen on a very slow machine.
            assert!(
                begun.elapsed() >= SHORT,
                "`acquire` granted the lock to another caller only {:?} after it was renewed; a \
                 renewed lease must last for its full ttl",
                begun.elapsed()
            );
            break;
        }
    }

    granted_after_the_ttl(&store, ben, begun).await;
    store.not_renewed(anna).await;
    store.not_released(anna).await;
    store.released(ben).await;
}

async fn a_lease_lasts_for_its_ttl(store: Tested) {
    let begun = Instant::now();
    let ben = store.lock("ben");
    store.granted(short(store.lock("anna"))).await;
    granted_after_the_ttl(&store, ben, begun).await;

    store.released(ben).await;
}

/// Acquires `lock`, and checks that the previous lease, which began at `begun`, has lasted for its
/// whole ttl of `SHORT`.
async fn granted_after_the_ttl(store: &Tested, lock: Lock<'_>, begun: Instant) {
    let promised = store
        .attempt(&[lock])
        .await
        .err()
        .map_or(SHORT, |refusal| begun.elapsed() + refusal.remaining);
    store.eventually_granted(&[lock]).await;

    let lease = promised.min(begun.elapsed());
    // Allow a small margin, because the server's clock may only have millisecond resolution.
    let is_whole = lease + Duration::from_millis(10) > SHORT;
    assert!(
        is_whole,
        "a lease with a ttl of {SHORT:?} expired after only {lease:?}; don't round the ttl down"
    );
}

async fn a_cancelled_acquire_has_no_effect_after_release(store: Tested) {
    let anna = [store.lock("anna")];

    // Poll the future once before dropping it, so that the store has a chance to send the request.
    drop(store.acquire(&anna).now_or_never());
    store.settle(&anna).await;

    // Give any request that is still in flight time to arrive.
    sleep(Duration::from_millis(500)).await;

    let ben = store.lock("ben");
    let is_free = store.is_granted(ben).await;
    assert!(
        is_free,
        "a cancelled `acquire` still took the lock after `release` had returned; `release` must \
         either wait for the in-flight request or report `settled: false`"
    );

    store.released(ben).await;
}

async fn each_lock_in_a_batch_gets_a_reply(store: Tested) {
    let locks: Vec<_> = (0..600)
        .map(|number| store.on(number).lock("anna"))
        .collect();

    // Acquire several locks at a time. If we acquired them one by one, the first lease could expire
    // before a busy server had granted them all.
    for chunk in locks.chunks(15) {
        join_all(chunk.iter().step_by(3).map(|lock| store.granted(*lock))).await;
    }

    let held: Vec<_> = (0..600).map(|number| number % 3 == 0).collect();
    store.renew_all(&locks, &held).await;
    store.release_all(&locks, &held).await;
}

async fn acquiring_several_locks_is_all_or_nothing(store: Tested) {
    let anna = none_if_one_is_held(&store, store.lock("anna")).await;

    // Acquire twice, as a caller would after a lost reply.
    for _ in 0..2 {
        store.eventually_granted(&anna).await;
    }

    store.release_all(&anna, &[true; 3]).await;
}

/// Requests `lock` on three keys while another caller holds the second key, and checks that none of
/// them is acquired. Returns the requested locks.
pub(super) async fn none_if_one_is_held(store: &Tested, lock: Lock<'static>) -> [Lock<'static>; 3] {
    let locks = store.several(lock);
    let ben = store.on(2).lock("ben");
    store.granted(ben).await;

    let refusal = store.attempt(&locks).await.expect_err(
        "`acquire` granted several locks even though another caller held one of them exclusively",
    );
    assert_eq!(
        (refusal.index, refusal.holder.as_str()),
        (1, "ben"),
        "`acquire` returned a `Refusal` with the wrong `index` or `holder`"
    );

    store.on(1).free().await;
    store.on(3).free().await;
    store.released(ben).await;
    locks
}
