//! The rules for the saved results of idempotent calls.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{PATIENCE, Rule, Tested, lock, rules};
use crate::store::{Acquired, Lock, Save};

const ONE: Save<'static> = Save { result: r#"{"result":"one"}"#, keep: Duration::from_secs(60), late: false };
const OTHER: Save<'static> = Save { result: r#"{"result":"other"}"#, ..ONE };

pub(super) fn rules(store: &Tested) -> Vec<Rule> {
    if store.check(&idempotent("conformance", "anna")).is_err() {
        return Vec::new();
    }
    let mut rules = rules!(
        store,
        a_release_saves_the_result,
        a_result_is_found_whoever_holds_the_lock,
        only_the_holder_saves_a_result,
        a_repeated_release_knows_its_result,
        a_renewal_saves_the_result_and_keeps_the_lock,
        a_late_result_is_saved_unless_somebody_came_first,
        a_result_is_kept_for_its_time,
        the_result_of_one_of_several_keys_is_found,
    );
    if store.has_queue() {
        rules.extend(rules!(store, waiting_callers_get_the_result));
    }
    rules
}

fn idempotent(key: &'static str, owner: &'static str) -> Lock<'static> {
    Lock { idempotent: true, ..lock(key, owner) }
}

/// The saved result of a key, and nothing if the lock is granted instead.
async fn result(store: &Tested, key: &'static str) -> Option<String> {
    let last = idempotent(key, "last");
    let read = || async { store.result(last).await.expect("`result` returns what is saved") };
    let known = read().await;
    match store.ask(&[last]).await {
        Acquired::Done(result) => {
            assert!(
                known.is_none_or(|known| known == result),
                "`result` and `acquire` must return the same for `{key}`"
            );
            Some(result)
        }
        Acquired::Granted(_) => {
            store.released(last).await;
            assert_eq!(read().await, None, "`{key}` has no result");
            None
        }
        Acquired::Refused(refusal) => panic!("`{key}` must be free, but {} holds it", refusal.holder),
    }
}

/// Lets anna acquire the lock, and release it with a result.
async fn saved(store: &Tested, key: &'static str, save: Save<'_>) -> Lock<'static> {
    let anna = idempotent(key, "anna");
    store.granted(anna).await;
    store.released(Lock { save: Some(save), ..anna }).await;
    anna
}

async fn forgotten(store: &Tested, key: &'static str) {
    let forget = || async { store.forget(lock(key, "last")).await.expect("`forget` removes a result") };
    assert!(forget().await, "`forget` must say that `{key}` had a result");
    assert!(!forget().await, "`forget` must remove the result of `{key}`");
    assert_eq!(result(store, key).await, None, "the result of `{key}` was forgotten");
}

async fn a_release_saves_the_result(store: Tested) {
    let key = "conformance:result";
    saved(&store, key, ONE).await;
    assert_eq!(result(&store, key).await.as_deref(), Some(ONE.result), "`release` must save the result of `{key}`");
    // A call that isn't idempotent gets the lock.
    let ben = lock(key, "ben");
    store.granted(ben).await;
    store.released(ben).await;
    forgotten(&store, key).await;
}

async fn a_result_is_found_whoever_holds_the_lock(store: Tested) {
    let key = "conformance:result-of-held";
    let (anna, ben) = (idempotent(key, "anna"), lock(key, "ben"));
    store.granted(anna).await;
    store.refused(idempotent(key, "cara")).await;
    store.released(Lock { save: Some(ONE), ..anna }).await;
    store.granted(ben).await;
    assert_eq!(result(&store, key).await.as_deref(), Some(ONE.result));
    store.renewed(ben).await;
    store.released(ben).await;
    forgotten(&store, key).await;
}

async fn only_the_holder_saves_a_result(store: Tested) {
    let key = "conformance:result-of-lost";
    let (anna, ben) = (idempotent(key, "anna"), idempotent(key, "ben"));
    store.granted(ben).await;
    store.not_released(Lock { save: Some(ONE), ..anna }).await;
    store.not_renewed(Lock { save: Some(ONE), ..anna }).await;
    store.released(ben).await;
    assert_eq!(result(&store, key).await, None, "anna doesn't hold `{key}`, so her result must not be saved");
}

async fn a_repeated_release_knows_its_result(store: Tested) {
    let key = "conformance:result-again";
    let anna = Lock { save: Some(ONE), ..idempotent(key, "anna") };
    store.granted(anna).await;
    // The answer to the first one may be lost.
    for _ in 0..2 {
        store.released(anna).await;
    }
    store.renewed(anna).await;
    store.not_released(Lock { save: Some(OTHER), ..anna }).await;
    assert_eq!(result(&store, key).await.as_deref(), Some(ONE.result));
    forgotten(&store, key).await;
}

async fn a_renewal_saves_the_result_and_keeps_the_lock(store: Tested) {
    let key = "conformance:result-of-renewal";
    let anna = idempotent(key, "anna");
    store.granted(anna).await;
    store.renewed(Lock { save: Some(ONE), ..anna }).await;
    store.refused(lock(key, "ben")).await;
    assert_eq!(result(&store, key).await.as_deref(), Some(ONE.result), "`renew` must save the result of `{key}`");
    store.released(anna).await;
    forgotten(&store, key).await;
}

async fn a_late_result_is_saved_unless_somebody_came_first(store: Tested) {
    let key = "conformance:late-result";
    let (anna, ben) = (idempotent(key, "anna"), idempotent(key, "ben"));
    let late = |save, lock| Lock { save: Some(Save { late: true, ..save }), ..lock };
    store.granted(ben).await;
    store.not_renewed(late(ONE, anna)).await;
    store.released(ben).await;
    assert_eq!(result(&store, key).await, None, "ben had `{key}`, so anna's result comes too late");
    store.renewed(late(ONE, anna)).await;
    store.not_renewed(late(OTHER, ben)).await;
    assert_eq!(result(&store, key).await.as_deref(), Some(ONE.result), "nobody had `{key}`, nor has it another result");
    forgotten(&store, key).await;
}

async fn a_result_is_kept_for_its_time(store: Tested) {
    let key = "conformance:result-for-a-second";
    saved(&store, key, Save { keep: Duration::from_secs(1), ..ONE }).await;
    let ended = async {
        while result(&store, key).await.is_some() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    assert!(timeout(PATIENCE, ended).await.is_ok(), "the result of `{key}` must end after a second");
}

async fn the_result_of_one_of_several_keys_is_found(store: Tested) {
    let keys = ["conformance:results:1", "conformance:results:2"];
    let first = saved(&store, keys[0], ONE).await;
    let ben = lock(keys[0], "ben");
    store.granted(ben).await;
    let both = [Lock { idempotent: false, key: keys[1], ..first }, first];
    let answer = store.ask(&both).await;
    assert_eq!(answer, Acquired::Done(ONE.result.to_owned()), "`{}` has a result", keys[0]);
    // What was acquired on the way is released by the store, or by distlock.
    store.release(&both, &|_, _| ()).await;
    store.released(ben).await;
    forgotten(&store, keys[0]).await;
}

async fn waiting_callers_get_the_result(store: Tested) {
    let key = "conformance:result-for-waiting";
    let anna = Lock { waits: true, ..idempotent(key, "anna") };
    store.granted(anna).await;
    let waiting = ["ben", "cara"].map(|owner| {
        let (store, lock) = (store.clone(), Lock { waits: true, ..idempotent(key, owner) });
        tokio::spawn(async move {
            let answer = store.wait(lock, &|_| ()).expect("a store with a queue has one for each lock").await;
            store.release(&[lock], &|_, _| ()).await;
            answer
        })
    });
    sleep(Duration::from_millis(100)).await;
    store.released(Lock { save: Some(ONE), ..anna }).await;
    for waiting in waiting {
        let answer = timeout(PATIENCE, waiting).await.expect("`wait` must end when there is a result");
        assert!(matches!(answer, Ok(Ok(Acquired::Done(result))) if result == ONE.result));
    }
    forgotten(&store, key).await;
}
