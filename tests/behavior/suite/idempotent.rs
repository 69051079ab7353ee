//! Tests that an idempotent function runs once, and that every other call returns the saved result.

use distlock::store::{Lock, Save};
use distlock::{key, track_replay};

use super::*;

tests![
    returning_a_saved_result_takes_one_request(Results),
    a_failed_call_saves_no_result_and_can_be_retried(Results),
    all_waiters_receive_the_first_calls_result(Results, Queue),
    a_duplicate_call_gets_the_saved_result_without_waiting_behind_other_calls(Results, Queue),
    waiter_receives_a_result_saved_by_a_nested_call(Results),
    a_saved_result_expires_even_while_duplicate_calls_keep_arriving(Results),
    forget_takes_effect_under_load(Results),
    forget_handles_keys_with_special_characters(Results),
    forget_deletes_malformed_results(Results),
    delayed_forget_does_not_delete_a_newer_result(Results),
    delayed_forget_does_not_delete_the_result_of_a_later_nested_call(Results),
    unreadable_result_is_an_error(Results),
    a_fingerprint_is_stored_only_as_a_salted_hash(Results),
    track_replay_reports_whether_a_call_returned_a_saved_result(Results)
];

#[distributed_lock(key = "order:<shop>:<id>", idempotent = "1h", fingerprint = card)]
async fn charge(shop: &str, id: &str, card: &str) -> Result<(), LockError> {
    Ok(())
}

/// Makes a call that must return a saved result instead of running its function.
pub(super) fn replay(request: LockRequest) -> Work<'static> {
    pay(request, async { panic!("the function runs again") }.boxed())
}

async fn returning_a_saved_result_takes_one_request(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    assert_eq!(pay(cx.locks.lock("k"), returns(1)).await.unwrap(), 1);
    for locks in [&locks, &cx.locks] {
        assert_eq!(replay(locks.lock("k")).await.unwrap(), 1);
    }
    assert_eq!(spy.requests(), ["acquire"]);
    assert_eq!(cx.entries().await, [("k".to_owned(), Entry::Result)]);
}

async fn a_failed_call_saves_no_result_and_can_be_retried(cx: &Context) {
    let failed = pay(
        cx.locks.lock("k"),
        async { Err(LockError::NotInstalled) }.boxed(),
    )
    .await;
    assert!(matches!(failed, Err(LockError::NotInstalled)));
    assert_eq!(pay(cx.locks.lock("k"), returns(2)).await.unwrap(), 2);
}

async fn all_waiters_receive_the_first_calls_result(cx: &Context) {
    let first = Call::idempotent(cx.locks.lock("k").wait(LONG)).await;
    let mut calls: Vec<_> = [&cx.locks, &cx.other]
        .repeat(20)
        .iter()
        .map(|locks| tokio::spawn(replay(locks.lock("k").wait(TTL))))
        .collect();
    calls.push(tokio::spawn(replay(cx.other.lock("k").retry(u32::MAX))));
    cx.until_waiters("k", 1).await;
    assert!(replay(cx.other.lock("k")).await.unwrap_err().is_busy());
    assert_eq!(first.finish().await.unwrap(), 7);
    for call in calls {
        assert_eq!(call.await.unwrap().unwrap(), 7);
    }
}

/// A retried payment must receive the saved result even if a refund is ahead of it in the queue and
/// then holds the lock for a long time.
async fn a_duplicate_call_gets_the_saved_result_without_waiting_behind_other_calls(cx: &Context) {
    let cases = [
        (&["a"][..], &cx.locks, &cx.locks),
        (&["b"], &cx.other, &cx.locks),
        (&["transfer", "account"], &cx.locks, &cx.other),
    ];
    for (keys, payer, refunder) in cases {
        let (request, shared) = (
            |locks: &LockManager| locks.lock_all(keys.to_vec()),
            *keys.last().unwrap(),
        );
        let first = Call::idempotent(request(payer).wait(LONG)).await;
        let refund = waiter(refunder.lock(shared)).await;
        cx.until_waiters(shared, usize::from(!std::ptr::eq(payer, refunder)))
            .await;
        let second = start(replay(request(&cx.locks).wait(TTL))).await;
        first.finish().await.unwrap();
        let _refund = refund.await.unwrap();
        assert_eq!(second.await.unwrap().unwrap(), 7);
        for request in [request(&cx.locks), request(&cx.locks).wait(TTL)] {
            assert_eq!(replay(request).await.unwrap(), 7);
        }
    }
}

async fn waiter_receives_a_result_saved_by_a_nested_call(cx: &Context) {
    under(cx.locks.lock("k").wait(LONG), async {
        let second = start(replay(cx.locks.lock("k").wait(TTL))).await;
        pay(cx.locks.lock("k"), returns(7)).await.unwrap();
        assert_eq!(second.await.unwrap().unwrap(), 7);
    })
    .await;
}

/// Runs 20 concurrent callers on one lock manager. Each repeats an idempotent call until it returns
/// something other than 1, which is the result that was saved originally.
async fn replay_until_rerun(cx: &Context) {
    let caller = async |_| {
        while pay(cx.locks.lock("k").wait(LONG), returns(2))
            .await
            .unwrap()
            == 1
        {
            yield_now().await;
        }
    };
    join_all((0..20).map(caller)).await;
}

async fn a_saved_result_expires_even_while_duplicate_calls_keep_arriving(cx: &Context) {
    let (begin, keep) = (Instant::now(), Duration::from_secs(1));
    let first = Call::of(|work| {
        cx.locks
            .lock("k")
            .wait(LONG)
            .idempotent(keep)
            .name("work")
            .run(work.map(|_| Ok(1)).boxed())
            .boxed()
    })
    .await;
    tokio::join!(replay_until_rerun(cx), first.finish())
        .1
        .unwrap();
    assert!(begin.elapsed() >= keep);
}

async fn forget_takes_effect_under_load(cx: &Context) {
    assert!(!cx.locks.forget("k").await.unwrap());
    let first =
        Call::of(|work| pay(cx.locks.lock("k").wait(LONG), work.map(|_| Ok(1)).boxed())).await;
    tokio::join!(replay_until_rerun(cx), async {
        first.finish().await.unwrap();
        assert!(cx.locks.forget("k").await.unwrap());
    });
}

async fn forget_handles_keys_with_special_characters(cx: &Context) {
    for (shop, id) in [("s", "50%off"), ("a:b", "{c}"), ("ä\n", "\0")] {
        charge(shop, id, "card").await.unwrap();
        assert!(
            cx.other
                .forget(key!("order:<shop>:{id.trim_end()}").unwrap())
                .await
                .unwrap(),
            "{shop:?} {id:?}"
        );
        charge(shop, id, "other").await.unwrap();
    }
}

/// `forget` must not assume that the stored value is a valid record that ends with a token.
async fn forget_deletes_malformed_results(cx: &Context) {
    let store = cx.locks.store();
    let long = "x".repeat(store.capabilities("").longest_result());
    for result in ["no record", &"ä".repeat(50), &"€".repeat(50), &long] {
        save_text(cx, "k", result).await;
        assert!(cx.other.forget("k").await.unwrap());
        assert_eq!(cx.count("k", Entry::Result).await, 0);
    }
}

async fn delayed_forget_does_not_delete_a_newer_result(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    pay(cx.locks.lock("k"), returns(1)).await.unwrap();
    spy.inject(Fault::HoldRequestsTo("forget"));
    let late = tokio::spawn(async move { locks.forget("k").await });
    until("the deletion", async || spy.requests().contains(&"forget")).await;

    assert!(cx.other.forget("k").await.unwrap());
    assert_eq!(pay(cx.locks.lock("k"), returns(2)).await.unwrap(), 2);

    spy.heal();
    assert!(!late.await.unwrap().unwrap());
    assert_eq!(replay(cx.other.lock("k")).await.unwrap(), 2);

    // If the result hasn't changed since it was read, a single `forget` request deletes it.
    let (locks, spy) = cx.spied().await;
    assert!(locks.forget("k").await.unwrap());
    assert_eq!(spy.requests(), ["result", "result", "forget"]);
}

/// Both calls have the outer call's token and return the same value.
async fn delayed_forget_does_not_delete_the_result_of_a_later_nested_call(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    under(cx.locks.lock("k"), async {
        pay(cx.locks.lock("k"), returns(1)).await.unwrap();
        spy.inject(Fault::HoldRequestsTo("forget"));
        let late = tokio::spawn(async move { locks.forget("k").await });
        until("the deletion", async || spy.requests().contains(&"forget")).await;

        assert!(cx.other.forget("k").await.unwrap());
        pay(cx.locks.lock("k"), returns(1)).await.unwrap();

        spy.heal();
        assert!(!late.await.unwrap().unwrap(), "the new result was deleted");
    })
    .await;
    assert_eq!(replay(cx.other.lock("k")).await.unwrap(), 1);
}

/// Saves an arbitrary string as the result of an unlocked key, as another program might.
async fn save_text(cx: &Context, key: &str, result: &str) {
    let mut lock = Lock::new(key, "00000000-0000-4000-8000-000000000000", TTL);
    (lock.save, lock.timeout) = (
        Some(Save {
            result,
            keep: TTL,
            late: true,
        }),
        LONG,
    );
    cx.locks.store().renew(&[lock], &|_, _| ()).await;
}

async fn unreadable_result_is_an_error(cx: &Context) {
    cx.locks
        .lock("text")
        .idempotent(TTL)
        .name("work")
        .run(async { Ok::<_, LockError>("a text".to_owned()) })
        .await
        .unwrap();
    save_text(cx, "foreign", "no record").await;
    for key in ["text", "foreign"] {
        let outcome = replay(cx.locks.lock(key)).await;
        assert!(
            matches!(outcome, Err(LockError::UnreadableResult { .. })),
            "{outcome:?}"
        );
    }
}

async fn a_fingerprint_is_stored_only_as_a_salted_hash(cx: &Context) {
    let stored = async |id, card: &str| {
        charge("s", id, card).await.unwrap();
        let key = format!("order:s:{id}");
        let mut lock = Lock::new(&key, "", TTL);
        lock.timeout = LONG;
        let record = cx.locks.store().result(lock).await.unwrap().unwrap();
        assert!(!record.contains(card) && record.len() < 1_000, "{record}");
        serde_json::from_str::<serde_json::Value>(&record).unwrap()["fingerprint"].take()
    };
    let card = "4242424242424242";
    assert_ne!(
        stored("1", card).await,
        stored("2", card).await,
        "the hash has a salt"
    );
    stored("3", &card.repeat(10_000)).await;
    assert!(
        !format!(
            "{:?}",
            cx.locks
                .lock("k")
                .idempotent(TTL)
                .name("work")
                .fingerprint(card)
        )
        .contains(card)
    );
}

async fn track_replay_reports_whether_a_call_returned_a_saved_result(cx: &Context) {
    assert!(matches!(
        track_replay(charge("s", "1", "card")).await,
        (Ok(()), false)
    ));
    assert!(matches!(
        track_replay(track_replay(charge("s", "1", "card"))).await,
        ((Ok(()), true), true)
    ));
    assert!(matches!(
        track_replay(charge("s", "1", "other")).await,
        (Err(LockError::DifferentRequest { .. }), false)
    ));
    let outer = cx
        .locks
        .lock("outer")
        .idempotent(TTL)
        .name("work")
        .run(charge("s", "1", "card"));
    assert!(
        matches!(track_replay(outer).await, (Ok(()), false)),
        "the outer function has run"
    );
}
