//! The rules for the saved results of idempotent calls.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::{Rule, Tested, in_time, rules};
use crate::store::{Acquired, Lock, Save, StoreError};

const ONE: Save<'static> = Save {
    result: r#"{"result":"one"}"#,
    keep: Duration::from_secs(60),
    late: false,
};
const OTHER: Save<'static> = Save {
    result: r#"{"result":"other"}"#,
    ..ONE
};

pub(super) fn rules(store: &Tested) -> Vec<Rule> {
    if store.check(&idempotent(store, "anna")).is_err() {
        return Vec::new();
    }

    let mut rules = rules!(
        store,
        a_release_saves_the_result,
        a_result_is_found_whoever_holds_the_lock,
        only_the_holder_saves_a_result,
        a_repeated_release_keeps_the_first_result,
        a_renewal_saves_the_result_and_keeps_the_lock,
        a_late_result_is_saved_unless_somebody_came_first,
        a_saved_result_expires,
        the_result_of_one_of_several_keys_is_found,
        a_result_is_replaced_only_if_it_is_the_expected_one,
        one_of_several_replacements_wins,
    );
    if store.has_queue() {
        rules.extend(rules!(store, waiting_callers_get_the_result));
    }
    rules
}

fn idempotent(store: &Tested, owner: &'static str) -> Lock<'static> {
    Lock {
        idempotent: true,
        ..store.lock(owner)
    }
}

/// Returns `lock` with a result to save.
fn saving<'a>(save: Save<'a>, lock: Lock<'a>) -> Lock<'a> {
    Lock {
        save: Some(save),
        ..lock
    }
}

/// Tries to acquire the lock as an idempotent call would. Returns the key's saved result, or `None`
/// if the store grants the lock instead.
async fn result(store: &Tested) -> Option<String> {
    let last = idempotent(store, "last");
    let read = || async {
        store
            .result(last)
            .await
            .expect("`Store::result` failed to read the saved result")
    };

    let known = read().await;
    match store.ask(&[last]).await {
        Acquired::Done(result) => {
            assert!(
                known.is_none_or(|known| known == result),
                "`Store::result` and `acquire` returned different saved results for the same key"
            );
            Some(result)
        }
        Acquired::Granted(_) => {
            store.released(last).await;
            assert_eq!(
                read().await,
                None,
                "`acquire` granted the lock instead of returning the key's saved result"
            );
            None
        }
        Acquired::Refused(refusal) => {
            panic!(
                "expected `acquire` to grant the lock or return a saved result, but it reported \
                 that {} holds the lock",
                refusal.holder
            )
        }
    }
}

/// Checks that the key's saved result is `expected`. `rule` is the failure message.
async fn has_result(store: &Tested, expected: Option<Save<'_>>, rule: &str) {
    assert_eq!(
        result(store).await.as_deref(),
        expected.map(|save| save.result),
        "{rule}"
    );
}

/// Saves a result by acquiring the lock as the owner `anna` and then releasing it with `save`.
async fn saved(store: &Tested, save: Save<'_>) -> Lock<'static> {
    let anna = idempotent(store, "anna");
    store.granted(anna).await;
    store.released(saving(save, anna)).await;
    anna
}

/// Deletes the saved result, and checks that it is gone.
async fn forgotten(store: &Tested) {
    let forget = || async {
        store
            .forget(store.lock("last"))
            .await
            .expect("`forget` returned an error")
    };

    assert!(
        forget().await,
        "expected `forget` to return `true` for a key with a saved result, but got `false`"
    );
    assert!(
        !forget().await,
        "`forget` returned `true` twice; the first call should have deleted the result"
    );
    has_result(store, None, "the saved result still exists after `forget`").await;
}

async fn a_release_saves_the_result(store: Tested) {
    saved(&store, ONE).await;
    has_result(
        &store,
        Some(ONE),
        "`release` didn't save the expected result",
    )
    .await;

    // A call that isn't idempotent ignores the saved result and acquires the lock.
    let ben = store.lock("ben");
    store.granted(ben).await;
    store.released(ben).await;

    forgotten(&store).await;
}

async fn a_result_is_found_whoever_holds_the_lock(store: Tested) {
    let anna = idempotent(&store, "anna");
    let ben = store.lock("ben");

    store.granted(anna).await;
    store.refused(idempotent(&store, "cara")).await;
    store.released(saving(ONE, anna)).await;

    store.granted(ben).await;
    has_result(
        &store,
        Some(ONE),
        "`acquire` must return the saved result even while another caller holds the lock",
    )
    .await;
    store.renewed(ben).await;
    store.released(ben).await;

    forgotten(&store).await;
}

async fn only_the_holder_saves_a_result(store: Tested) {
    let anna = idempotent(&store, "anna");
    let ben = idempotent(&store, "ben");

    store.granted(ben).await;
    store.not_released(saving(ONE, anna)).await;
    store.not_renewed(saving(ONE, anna)).await;
    store.released(ben).await;

    has_result(
        &store,
        None,
        "the store saved a result from a caller that didn't hold the lock",
    )
    .await;
}

async fn a_repeated_release_keeps_the_first_result(store: Tested) {
    let anna = saving(ONE, idempotent(&store, "anna"));
    store.granted(anna).await;

    // Release twice, as a caller would after a lost reply.
    for _ in 0..2 {
        store.released(anna).await;
    }

    store.renewed(anna).await;
    store.not_released(saving(OTHER, anna)).await;
    has_result(
        &store,
        Some(ONE),
        "a repeated `release` must not change the saved result",
    )
    .await;

    forgotten(&store).await;
}

async fn a_renewal_saves_the_result_and_keeps_the_lock(store: Tested) {
    let anna = idempotent(&store, "anna");
    store.granted(anna).await;

    store.renewed(saving(ONE, anna)).await;
    store.held().await;
    has_result(&store, Some(ONE), "`renew` didn't save the expected result").await;

    store.released(anna).await;
    forgotten(&store).await;
}

async fn a_late_result_is_saved_unless_somebody_came_first(store: Tested) {
    let anna = idempotent(&store, "anna");
    let ben = idempotent(&store, "ben");
    let late = |save, lock| saving(Save { late: true, ..save }, lock);

    store.granted(ben).await;
    store.not_renewed(late(ONE, anna)).await;
    store.released(ben).await;
    has_result(
        &store,
        None,
        "the store saved a late result (`Save::late`) while another caller held the lock",
    )
    .await;

    store.renewed(late(ONE, anna)).await;
    store.not_renewed(late(OTHER, ben)).await;
    has_result(
        &store,
        Some(ONE),
        "when the lock is free, the store must save the first late result (`Save::late`) and \
         reject any that follow",
    )
    .await;

    forgotten(&store).await;
}

async fn a_saved_result_expires(store: Tested) {
    saved(
        &store,
        Save {
            keep: Duration::from_secs(1),
            ..ONE
        },
    )
    .await;

    let ended = async {
        while result(&store).await.is_some() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    in_time(
        ended,
        "the saved result should have expired after 1s, but it still exists",
    )
    .await;
}

async fn the_result_of_one_of_several_keys_is_found(store: Tested) {
    let other = store.on(2);
    let store = store.on(1);
    let first = saved(&store, ONE).await;
    let ben = store.lock("ben");
    store.granted(ben).await;

    let both = [
        Lock {
            idempotent: false,
            key: other.key,
            ..first
        },
        first,
    ];
    let answer = store.ask(&both).await;
    assert_eq!(
        answer,
        Acquired::Done(ONE.result.to_owned()),
        "expected a multi-key `acquire` to return the saved result of `{}`",
        store.key
    );

    // The store may have locked the other key before it found the result. Release that lock as
    // distlock would, in case the store didn't.
    store.release(&both, &|_, _| ()).await;
    store.released(ben).await;
    forgotten(&store).await;
}

async fn waiting_callers_get_the_result(store: Tested) {
    let anna = Lock {
        waits: true,
        ..idempotent(&store, "anna")
    };
    store.granted(anna).await;

    let waiting = ["ben", "cara"].map(|owner| {
        let store = store.clone();
        let lock = Lock {
            waits: true,
            ..idempotent(&store, owner)
        };
        tokio::spawn(async move {
            let answer = store
                .wait(lock, &|_| ())
                .expect(
                    "`wait` returned `None`; a store that has a wait queue must support it for \
                     every lock",
                )
                .await;
            store.release(&[lock], &|_, _| ()).await;
            answer
        })
    });

    sleep(Duration::from_millis(100)).await;
    store.released(saving(ONE, anna)).await;
    for waiting in waiting {
        let answer = in_time(
            waiting,
            "`wait` timed out; it must return once the holder saves a result",
        )
        .await;
        assert!(
            matches!(answer, Ok(Ok(Acquired::Done(result))) if result == ONE.result),
            "expected `wait` to return the result that the holder saved"
        );
    }

    forgotten(&store).await;
}

/// Calls `Store::replace_result` with a new token, as distlock does.
async fn replace(
    store: &Tested,
    old: Option<&str>,
    new: &str,
    keep: Duration,
) -> Result<Option<String>, StoreError> {
    store
        .replace_result(store.lock("anna"), old, new, keep)
        .await
}

async fn a_result_is_replaced_only_if_it_is_the_expected_one(store: Tested) {
    const RULE: &str = "`replace_result` must return the key's existing result, and replace it \
                        only if it equals `old`";
    let (one, other) = (Some(ONE.result), Some(OTHER.result));
    let swap = async |old, new, keep| replace(&store, old, new, keep).await.expect(RULE);

    assert_eq!(swap(other, OTHER.result, ONE.keep).await, None, "{RULE}");
    assert_eq!(swap(None, ONE.result, ONE.keep).await, None, "{RULE}");

    for (old, keep) in [(None, ONE.keep), (other, ONE.keep), (other, Duration::ZERO)] {
        assert_eq!(
            swap(old, OTHER.result, keep).await.as_deref(),
            one,
            "{RULE}"
        );
    }
    has_result(&store, Some(ONE), RULE).await;

    let holder = store.lock("holder");
    store.granted(holder).await;
    let held = replace(&store, one, OTHER.result, ONE.keep).await;
    assert!(
        held.is_err_and(|error| error.is_transient()),
        "expected `replace_result` to fail with a transient error while another caller holds the \
         lock"
    );
    store.released(holder).await;

    let found = swap(one, OTHER.result, ONE.keep).await;
    assert_eq!(found.as_deref(), one, "{RULE}");
    has_result(&store, Some(OTHER), RULE).await;

    assert_eq!(
        swap(other, "none", Duration::ZERO).await.as_deref(),
        other,
        "{RULE}"
    );
    let left = store.result(idempotent(&store, "last")).await.expect(RULE);
    assert!(
        left.is_none_or(|left| left == "none"),
        "when `keep` is zero, `replace_result` must either delete the result or replace it with \
         `new`, but it did neither"
    );
    clean_up(&store).await;
}

async fn one_of_several_replacements_wins(store: Tested) {
    let mut old = None;
    for round in 0..2 {
        let texts: Vec<_> = (0..8).map(|caller| format!("{round}.{caller}")).collect();
        let tries = texts
            .iter()
            .map(|new| replace(&store, old.as_deref(), new, ONE.keep));
        let found = join_all(tries).await;

        let mut winners = texts
            .iter()
            .zip(found)
            .filter(|(_, found)| found.as_ref().is_ok_and(|found| *found == old));
        // It is valid for none of the replacements to succeed, because they can all conflict with
        // each other.
        let Some((winner, _)) = winners.next() else {
            break;
        };
        assert!(
            winners.next().is_none(),
            "several concurrent `replace_result` calls succeeded; compare and replace the result \
             atomically"
        );

        let saved = store.result(idempotent(&store, "last")).await;
        old = saved.expect("`Store::result` failed to read the saved result");
        assert_eq!(
            old.as_ref(),
            Some(winner),
            "the saved result doesn't match the value from the successful `replace_result` call"
        );
    }

    clean_up(&store).await;
}

/// Deletes the saved result, if there is one.
async fn clean_up(store: &Tested) {
    let forgotten = store.forget(store.lock("last")).await;
    forgotten.expect("`forget` returned an error");
}
