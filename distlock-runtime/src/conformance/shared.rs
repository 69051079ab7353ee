//! The rules for locks that several callers may hold: readers together, and a number of callers with permits.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{
    LONG, PATIENCE, Rule, SHORT, acquire, free, granted, granted_in_the_end, has, lock, not_released, not_renewed,
    refused, release_all, released, renew_all, renewed, rules,
};
use crate::store::{Acquired, Lock, LockMode, Store};

pub(super) fn rules(store: &Arc<dyn Store>) -> Vec<Rule> {
    if modes(store, 1).is_empty() {
        return Vec::new();
    }
    let mut rules = rules!(
        store,
        callers_share_a_lock_in_one_mode,
        each_holder_has_its_own_lease,
        each_holder_renews_and_releases_for_itself,
        a_holder_counts_once,
        each_of_many_holders_has_its_answer,
        several_shared_locks_are_acquired_or_none,
        a_caller_that_tries_again_gets_its_turn,
        a_caller_that_gives_up_holds_others_back_for_a_moment,
    );
    if has(store, LockMode::Read) {
        rules.extend(rules!(store, a_writer_hears_of_the_last_reader));
    }
    if has(store, LockMode::Permits(1)) {
        rules.extend(rules!(store, the_smallest_number_of_permits_counts));
    }
    rules
}

/// The modes in which several may hold a lock here.
fn modes(store: &Arc<dyn Store>, permits: u32) -> Vec<LockMode> {
    [LockMode::Read, LockMode::Permits(permits)].into_iter().filter(|mode| has(store, *mode)).collect()
}

fn shared(mode: LockMode, key: &'static str, owner: &'static str) -> Lock<'static> {
    Lock { mode, ..lock(key, owner) }
}

async fn callers_share_a_lock_in_one_mode(store: Arc<dyn Store>) {
    let key = "conformance:modes";
    let modes = [modes(&store, 2), vec![LockMode::Exclusive]].concat();
    for first in &modes {
        for second in &modes {
            let (anna, ben) = (shared(*first, key, "anna"), shared(*second, key, "ben"));
            granted(&store, anna).await;
            if first.is_shared() && first == second {
                granted(&store, ben).await;
                released(&store, ben).await;
            } else {
                let refusal = refused(&store, ben).await;
                assert_eq!(refusal.holder, "anna", "a refusal of {second:?} names the holder for {first:?}");
                assert!(refusal.remaining > LONG / 2, "{refusal:?} must have the rest of a lease of {LONG:?}");
            }
            released(&store, anna).await;
            free(&store, key).await;
        }
    }
}

async fn each_holder_has_its_own_lease(store: Arc<dyn Store>) {
    let keys = ["conformance:leases:1", "conformance:leases:2", "conformance:leases:3", "conformance:leases:4"];
    let cases = modes(&store, 2).into_iter().flat_map(|mode| [(mode, true), (mode, false)]);
    let mut leases = Vec::new();
    for (key, (mode, short_comes_first)) in keys.into_iter().zip(cases) {
        let (short, long) = (Lock { ttl: SHORT, ..shared(mode, key, "anna") }, shared(mode, key, "ben"));
        for lock in if short_comes_first { [short, long] } else { [long, short] } {
            granted(&store, lock).await;
        }
        leases.push((short, long));
    }
    tokio::time::sleep(SHORT * 2).await;
    for (short, long) in leases {
        renewed(&store, long).await;
        not_renewed(&store, short).await;
        not_released(&store, short).await;
        refused(&store, lock(long.key, "cara")).await;
        released(&store, long).await;
        free(&store, long.key).await;
    }
}

async fn each_holder_renews_and_releases_for_itself(store: Arc<dyn Store>) {
    let key = "conformance:shares";
    for mode in modes(&store, 3) {
        let (anna, ben) = (shared(mode, key, "anna"), shared(mode, key, "ben"));
        not_renewed(&store, anna).await;
        granted(&store, anna).await;
        not_renewed(&store, ben).await;
        granted(&store, ben).await;
        released(&store, anna).await;
        not_released(&store, anna).await;
        renewed(&store, ben).await;
        refused(&store, lock(key, "cara")).await;
        released(&store, ben).await;
        free(&store, key).await;
    }
}

/// An answer may be lost, so that the caller asks again.
async fn a_holder_counts_once(store: Arc<dyn Store>) {
    let key = "conformance:count";
    for mode in modes(&store, 2) {
        let (anna, ben) = (shared(mode, key, "anna"), shared(mode, key, "ben"));
        for lock in [anna, anna, anna, ben] {
            granted(&store, lock).await;
        }
        released(&store, anna).await;
        released(&store, ben).await;
        free(&store, key).await;
    }
}

async fn each_of_many_holders_has_its_answer(store: Arc<dyn Store>) {
    let key = "conformance:crowd";
    for mode in modes(&store, 200) {
        let locks: Vec<_> = (0..300).map(|_| shared(mode, key, "anna")).collect();
        for lock in locks.iter().step_by(3) {
            granted(&store, *lock).await;
        }
        let held: Vec<_> = (0..300).map(|number| number % 3 == 0).collect();
        renew_all(&store, &locks, &held).await;
        release_all(&store, &locks, &held).await;
        free(&store, key).await;
    }
}

async fn several_shared_locks_are_acquired_or_none(store: Arc<dyn Store>) {
    let keys = ["conformance:shared:1", "conformance:shared:2", "conformance:shared:3"];
    for mode in modes(&store, 2) {
        let first = shared(mode, keys[0], "anna");
        let (anna, ben) = (keys.map(|key| Lock { key, ..first }), lock(keys[1], "ben"));
        granted(&store, ben).await;
        match acquire(&store, &anna).await {
            Acquired::Refused(refusal) => {
                let named = (refusal.index, refusal.holder.as_str());
                assert_eq!(named, (1, "ben"), "a refusal names the lock and its holder");
            }
            other => panic!("an exclusive lock has two holders: {other:?}"),
        }
        free(&store, keys[0]).await;
        free(&store, keys[2]).await;
        released(&store, ben).await;

        let cara = shared(mode, keys[2], "cara");
        granted(&store, cara).await;
        granted_in_the_end(&store, &anna).await;
        release_all(&store, &anna, &[true; 3]).await;
        released(&store, cara).await;
        for key in keys {
            free(&store, key).await;
        }
    }
}

const NEXT_TRY: Duration = Duration::from_millis(1_500);

/// Checks that a newcomer is refused for a second after a caller has announced its next try. Returns `false` if asking took longer.
async fn held_back(store: &Arc<dyn Store>, lock: Lock<'_>, begun: Instant) -> bool {
    if let Acquired::Granted(_) = acquire(store, &[lock]).await {
        let Lock { key, owner, .. } = lock;
        assert!(
            begun.elapsed() > Duration::from_secs(1),
            "`acquire` granted `{key}` to {owner}, but another caller tries again soon (see `Lock::next_try`)"
        );
        released(store, lock).await;
        return false;
    }
    true
}

/// Others may come and go without end, so that the lock would never be free.
async fn a_caller_that_tries_again_gets_its_turn(store: Arc<dyn Store>) {
    for mode in modes(&store, 5) {
        let begun = Instant::now();
        while !keeps_a_turn(store.clone(), mode).await {
            assert!(begun.elapsed() < PATIENCE, "`acquire` must refuse newcomers until `Lock::next_try`");
        }
    }
}

/// Returns `false` if the machine was too slow to tell.
async fn keeps_a_turn(store: Arc<dyn Store>, mode: LockMode) -> bool {
    let key = &*format!("conformance:turn:{}", fastrand::u64(..)).leak();
    let (anna, cara) = (shared(mode, key, "anna"), shared(mode, key, "cara"));
    let writer = Lock { next_try: Some(NEXT_TRY), ..lock(key, "ben") };
    granted(&store, anna).await;
    let begun = Instant::now();
    refused(&store, writer).await;
    let beside_a_holder = held_back(&store, cara, begun).await;
    renewed(&store, anna).await;
    granted(&store, anna).await;
    released(&store, anna).await;
    let while_free = held_back(&store, cara, begun).await;
    granted(&store, writer).await;
    released(&store, writer).await;
    granted_in_the_end(&store, &[cara]).await;
    released(&store, cara).await;
    beside_a_holder && while_free
}

async fn a_caller_that_gives_up_holds_others_back_for_a_moment(store: Arc<dyn Store>) {
    for (mode, key) in modes(&store, 5).into_iter().zip(["conformance:gives-up:1", "conformance:gives-up:2"]) {
        let readers = ["anna", "ben", "cara"].map(|owner| shared(mode, key, owner));
        granted(&store, readers[0]).await;
        refused(&store, lock(key, "dan")).await;
        granted(&store, readers[1]).await;
        let begun = Instant::now();
        refused(&store, Lock { next_try: Some(NEXT_TRY), ..lock(key, "eva") }).await;
        held_back(&store, readers[2], begun).await;
        granted_in_the_end(&store, &[readers[2]]).await;
        release_all(&store, &readers, &[true; 3]).await;
        free(&store, key).await;
    }
}

async fn a_writer_hears_of_the_last_reader(store: Arc<dyn Store>) {
    let key = "conformance:readers";
    let (anna, ben) = (shared(LockMode::Read, key, "anna"), shared(LockMode::Read, key, "ben"));
    let writer = lock(key, "cara");
    granted(&store, anna).await;
    granted(&store, Lock { ttl: SHORT, ..ben }).await;
    let refusal = refused(&store, writer).await;
    assert!(refusal.holder.starts_with("anna") && refusal.remaining > SHORT, "{refusal:?} is about the last reader");
    released(&store, anna).await;
    let refusal = refused(&store, writer).await;
    assert!(refusal.holder == "ben" && refusal.remaining <= SHORT, "{refusal:?} is about the last reader");
    released(&store, ben).await;
    free(&store, key).await;
}

async fn the_smallest_number_of_permits_counts(store: Arc<dyn Store>) {
    let key = "conformance:permits";
    let permit = |permits, owner| shared(LockMode::Permits(permits), key, owner);
    let (two, three) = ([permit(5, "anna"), permit(5, "ben")], permit(3, "cara"));
    granted(&store, two[0]).await;
    granted(&store, two[1]).await;
    refused(&store, permit(2, "dan")).await;
    granted(&store, three).await;
    let five = permit(5, "eva");
    refused(&store, five).await;
    released(&store, three).await;
    granted(&store, five).await;
    release_all(&store, &[two[0], two[1], five], &[true; 3]).await;
    // A number counts until its holder's lease ends.
    granted(&store, Lock { ttl: SHORT, ..permit(1, "anna") }).await;
    let both = [permit(5, "ben"), permit(5, "cara")];
    refused(&store, both[0]).await;
    granted_in_the_end(&store, &[both[0]]).await;
    granted(&store, both[1]).await;
    release_all(&store, &both, &[true; 2]).await;
    free(&store, key).await;
}
