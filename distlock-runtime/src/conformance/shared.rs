//! The rules for shared locks: read locks and semaphores (permits).

use std::time::Duration;

use tokio::time::Instant;

use super::exclusive::none_if_one_is_held;
use super::{LONG, MAX_WAIT, Rule, SHORT, Tested, rules, short};
use crate::store::{Lock, LockMode};

pub(super) fn rules(store: &Tested) -> Vec<Rule> {
    if modes(store, 1).is_empty() {
        return Vec::new();
    }

    let mut rules = rules!(
        store,
        callers_share_a_lock_in_one_mode,
        each_holder_has_its_own_lease,
        each_holder_renews_and_releases_for_itself,
        a_holder_counts_once,
        each_holder_in_a_batch_gets_a_reply,
        acquiring_several_shared_locks_is_all_or_nothing,
        a_caller_that_tries_again_gets_its_turn,
        a_caller_that_gives_up_holds_others_back_for_a_moment,
    );
    if store.has(LockMode::Read) {
        rules.extend(rules!(store, a_writer_is_told_which_reader_expires_last));
    }
    if store.has(LockMode::Permits(1)) {
        rules.extend(rules!(store, the_lowest_permit_limit_applies));
    }
    rules
}

/// Returns the shared modes that the store supports.
fn modes(store: &Tested, permits: u32) -> Vec<LockMode> {
    [LockMode::Read, LockMode::Permits(permits)]
        .into_iter()
        .filter(|mode| store.has(*mode))
        .collect()
}

async fn callers_share_a_lock_in_one_mode(store: Tested) {
    let modes = [modes(&store, 2), vec![LockMode::Exclusive]].concat();
    for first in &modes {
        for second in &modes {
            let anna = store.shared(*first, "anna");
            let ben = store.shared(*second, "ben");

            store.granted(anna).await;
            if first.is_shared() && first == second {
                store.granted(ben).await;
                store.released(ben).await;
            } else {
                let refusal = store.refused(ben).await;
                assert_eq!(
                    refusal.holder, "anna",
                    "`acquire` reported the wrong holder for a lock that was held in {first:?} \
                     mode and requested in {second:?} mode"
                );
                assert!(
                    refusal.remaining > LONG / 2,
                    "expected `remaining` to be the time left on the holder's {LONG:?} lease, but \
                     got {refusal:?}"
                );
            }

            store.released(anna).await;
            store.free().await;
        }
    }
}

async fn each_holder_has_its_own_lease(store: Tested) {
    let cases = modes(&store, 2)
        .into_iter()
        .flat_map(|mode| [(mode, true), (mode, false)]);
    let mut leases = Vec::new();
    for (number, (mode, short_comes_first)) in cases.enumerate() {
        let store = store.on(number);
        let short = short(store.shared(mode, "anna"));
        let long = store.shared(mode, "ben");
        for lock in if short_comes_first {
            [short, long]
        } else {
            [long, short]
        } {
            store.granted(lock).await;
        }
        leases.push((store, short, long));
    }

    // Wait for the short leases to expire. Their expiry must not affect the long leases.
    tokio::time::sleep(SHORT * 2).await;
    for (store, short, long) in leases {
        store.renewed(long).await;
        store.not_renewed(short).await;
        store.not_released(short).await;
        store.held().await;
        store.released(long).await;
        store.free().await;
    }
}

async fn each_holder_renews_and_releases_for_itself(store: Tested) {
    for mode in modes(&store, 3) {
        let anna = store.shared(mode, "anna");
        let ben = store.shared(mode, "ben");

        store.not_renewed(anna).await;
        store.granted(anna).await;
        store.not_renewed(ben).await;
        store.granted(ben).await;

        store.released(anna).await;
        store.not_released(anna).await;
        store.renewed(ben).await;
        store.held().await;
        store.released(ben).await;
        store.free().await;
    }
}

/// A retry after a lost reply must not take a second permit.
async fn a_holder_counts_once(store: Tested) {
    for mode in modes(&store, 2) {
        let anna = store.shared(mode, "anna");
        let ben = store.shared(mode, "ben");

        for lock in [anna, anna, anna, ben] {
            store.granted(lock).await;
        }
        store.released(anna).await;
        store.released(ben).await;
        store.free().await;
    }
}

async fn each_holder_in_a_batch_gets_a_reply(store: Tested) {
    for mode in modes(&store, 200) {
        let locks: Vec<_> = (0..300).map(|_| store.shared(mode, "anna")).collect();
        for lock in locks.iter().step_by(3) {
            store.granted(*lock).await;
        }

        let held: Vec<_> = (0..300).map(|number| number % 3 == 0).collect();
        store.renew_all(&locks, &held).await;
        store.release_all(&locks, &held).await;
        store.free().await;
    }
}

async fn acquiring_several_shared_locks_is_all_or_nothing(store: Tested) {
    for mode in modes(&store, 2) {
        let anna = none_if_one_is_held(&store, store.shared(mode, "anna")).await;
        let cara = store.on(3).shared(mode, "cara");

        store.granted(cara).await;
        store.eventually_granted(&anna).await;
        store.release_all(&anna, &[true; 3]).await;
        store.released(cara).await;

        for number in 1..=3 {
            store.on(number).free().await;
        }
    }
}

const NEXT_TRY: Duration = Duration::from_millis(1_500);

/// Checks that `lock` is refused because the key is reserved for another caller's retry.
///
/// A reservation only has to last for one second from `begun`. If the lock is granted later than
/// that, the check is inconclusive and returns `false`.
async fn held_back(store: &Tested, lock: Lock<'_>, begun: Instant) -> bool {
    if store.is_granted(lock).await {
        let Lock { key, owner, .. } = lock;
        assert!(
            begun.elapsed() > Duration::from_secs(1),
            "`acquire` granted `{key}` to {owner}, but the lock should be reserved for another \
             caller that is about to retry (see `Lock::next_try`)"
        );

        store.released(lock).await;
        return false;
    }
    true
}

/// Overlapping shared holders must not starve a writer that retries.
async fn a_caller_that_tries_again_gets_its_turn(store: Tested) {
    for mode in modes(&store, 5) {
        let begun = Instant::now();
        while !keeps_a_turn(&store, mode).await {
            assert!(
                begun.elapsed() < MAX_WAIT,
                "`acquire` granted the lock to a new caller; the lock must stay reserved until the \
                 waiting caller retries (see `Lock::next_try`)"
            );
        }
    }
}

/// Checks that the lock is reserved for a writer that has announced a retry. Returns `false` if the
/// machine was too slow to tell.
async fn keeps_a_turn(store: &Tested, mode: LockMode) -> bool {
    let store = store.on(fastrand::u64(..));
    let anna = store.shared(mode, "anna");
    let cara = store.shared(mode, "cara");
    let writer = Lock {
        next_try: Some(NEXT_TRY),
        ..store.lock("ben")
    };

    store.granted(anna).await;
    let begun = Instant::now();
    store.refused(writer).await;
    let beside_a_holder = held_back(&store, cara, begun).await;

    store.renewed(anna).await;
    store.granted(anna).await;
    store.released(anna).await;
    let while_free = held_back(&store, cara, begun).await;

    store.granted(writer).await;
    store.released(writer).await;
    store.eventually_granted(&[cara]).await;
    store.released(cara).await;

    beside_a_holder && while_free
}

async fn a_caller_that_gives_up_holds_others_back_for_a_moment(store: Tested) {
    for (mode, number) in modes(&store, 5).into_iter().zip(1..) {
        let store = store.on(number);
        let readers = ["anna", "ben", "cara"].map(|owner| store.shared(mode, owner));

        store.granted(readers[0]).await;
        store.held().await;
        store.granted(readers[1]).await;

        let begun = Instant::now();
        store
            .refused(Lock {
                next_try: Some(NEXT_TRY),
                ..store.lock("eva")
            })
            .await;
        held_back(&store, readers[2], begun).await;

        store.eventually_granted(&[readers[2]]).await;
        store.release_all(&readers, &[true; 3]).await;
        store.free().await;
    }
}

async fn a_writer_is_told_which_reader_expires_last(store: Tested) {
    let anna = store.shared(LockMode::Read, "anna");
    let ben = store.shared(LockMode::Read, "ben");
    let writer = store.lock("cara");

    store.granted(anna).await;
    store.granted(short(ben)).await;
    let refusal = store.refused(writer).await;
    assert!(
        refusal.holder.starts_with("anna") && refusal.remaining > SHORT,
        "expected the `Refusal` to describe the reader whose lease expires last, but got \
         {refusal:?}"
    );

    store.released(anna).await;
    let refusal = store.refused(writer).await;
    assert!(
        refusal.holder == "ben" && refusal.remaining <= SHORT,
        "expected the `Refusal` to describe the reader whose lease expires last, but got \
         {refusal:?}"
    );

    store.released(ben).await;
    store.free().await;
}

async fn the_lowest_permit_limit_applies(store: Tested) {
    let permit = |permits, owner| store.shared(LockMode::Permits(permits), owner);
    let two = [permit(5, "anna"), permit(5, "ben")];
    let three = permit(3, "cara");

    store.granted(two[0]).await;
    store.granted(two[1]).await;
    store.refused(permit(2, "dan")).await;
    store.granted(three).await;

    let five = permit(5, "eva");
    store.refused(five).await;
    store.released(three).await;
    store.granted(five).await;
    store.release_all(&[two[0], two[1], five], &[true; 3]).await;

    // The permit limit that a holder requested also applies to other callers, until that holder's
    // lease expires.
    store.granted(short(permit(1, "anna"))).await;
    let both = [permit(5, "ben"), permit(5, "cara")];
    store.refused(both[0]).await;
    store.eventually_granted(&[both[0]]).await;
    store.granted(both[1]).await;
    store.release_all(&both, &[true; 2]).await;
    store.free().await;
}
