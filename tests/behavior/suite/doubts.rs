//! Tests how an operator lists, resolves and clears in-doubt keys. An at-most-once call writes an
//! in-progress marker (or *mark*) before it starts its work. If the call stops and leaves the
//! marker behind without a result, the key is in doubt.

use super::at_most_once::{
    KEEP, assert_mark_ends_with_result, charge, clear_doubt, fails, leave_in_doubt, must_not_run,
    once,
};
use super::*;

tests![
    only_in_doubt_keys_are_listed(Results),
    long_keys_and_keys_with_special_characters_are_listed(Results),
    resolve_sets_the_result_of_an_in_doubt_key_but_not_of_a_successful_call(Results),
    forget_holds_the_lock_while_deleting_a_saved_result(Results),
    forget_leaves_a_key_in_doubt(Results),
    forget_is_rejected_while_a_call_is_running(Results),
    forget_is_rejected_even_if_the_running_call_has_lost_its_lock(Results),
    forget_doubt_does_not_clear_a_newer_attempt(Results),
    forget_doubt_is_rejected_before_the_settle_time_has_passed(Results),
    a_new_process_can_clear_an_in_doubt_key_after_the_settle_time(Results),
    an_in_doubt_key_records_when_and_why_the_call_failed(Results),
    an_in_doubt_key_is_listed_even_while_an_outer_call_holds_the_lock(Results),
    a_key_can_stay_in_doubt_for_longer_than_results_are_retained(Results),
    resolve_leaves_no_in_progress_marker_behind(Results)
];

async fn listed(cx: &Context, prefix: &str) -> Vec<String> {
    let mut keys: Vec<_> = cx
        .other
        .doubts(prefix)
        .await
        .unwrap()
        .into_iter()
        .map(|doubt| doubt.key)
        .collect();
    keys.sort();
    keys
}

async fn only_in_doubt_keys_are_listed(cx: &Context) {
    charge(cx.locks.lock("order:paid"), returns(1))
        .await
        .unwrap();
    pay(cx.locks.lock("order:plain"), returns(1)).await.unwrap();
    let live = Call::of(|work| charge(cx.locks.lock("order:live"), work)).await;
    for key in ["order:1", "order:2", "order:forgotten", "refund:1"] {
        leave_in_doubt(cx.locks.lock(key)).await;
    }
    clear_doubt(&cx.other, "order:forgotten").await;
    let _refund = hold(cx.locks.lock("order:2")).await;
    assert_eq!(listed(cx, "order:").await, ["order:1", "order:2"]);
    assert_eq!(
        cx.other.list("").into_vec().await.unwrap().len(),
        2,
        "a mark is no lock"
    );
    let doubt = cx.other.doubt("order:1").await.unwrap().unwrap();
    assert_eq!(doubt.owner, "ours");
    assert!(doubt.expires.unwrap() > doubt.since + KEEP / 2);
    assert_eq!(cx.other.doubt("order:live").await.unwrap(), None);
    live.finish().await.unwrap();
}

async fn long_keys_and_keys_with_special_characters_are_listed(cx: &Context) {
    let long = "ä".repeat(511);
    let mut keys = vec![
        format!("{long}a"),
        format!("{long}b"),
        "/".repeat(300),
        "50%off {a} *?".to_owned(),
    ];
    for key in &keys {
        leave_in_doubt(cx.locks.lock(key)).await;
    }
    keys.sort();
    assert_eq!(listed(cx, "").await, keys);
    assert_eq!(listed(cx, &format!("{long}b")).await, [format!("{long}b")]);
    assert_eq!(listed(cx, "50%off {a} *").await, ["50%off {a} *?"]);
}

async fn resolve_sets_the_result_of_an_in_doubt_key_but_not_of_a_successful_call(cx: &Context) {
    #[distributed_lock(key = "order:<id>", idempotent = "1h", at_most_once, fingerprint = cents)]
    async fn pay(id: u32, cents: u32) -> Outcome {
        Err(LockError::NotInstalled)
    }

    assert!(
        !cx.other.resolve("order:1", &5).await.unwrap(),
        "nothing has begun"
    );
    pay(1, 100).await.unwrap_err();
    assert!(cx.other.resolve("order:1", &"a typo").await.unwrap());
    assert!(matches!(
        pay(1, 100).await,
        Err(LockError::UnreadableResult { .. })
    ));
    assert!(cx.other.resolve("order:1", &5).await.unwrap());
    assert_eq!(pay(1, 100).await.unwrap(), 5);
    assert!(matches!(
        pay(1, 200).await,
        Err(LockError::DifferentRequest { .. })
    ));
    assert_eq!(listed(cx, "").await, [""; 0]);

    charge(cx.locks.lock("paid"), returns(1)).await.unwrap();
    assert!(
        !cx.other.resolve("paid", &5).await.unwrap(),
        "a function's own result stays"
    );
    assert_eq!(
        charge(cx.locks.lock("paid"), must_not_run()).await.unwrap(),
        1
    );
}

async fn forget_leaves_a_key_in_doubt(cx: &Context) {
    leave_in_doubt(cx.locks.lock("k")).await;
    let before = cx.other.doubt("k").await.unwrap().unwrap();

    let error = cx.other.forget("k").await.unwrap_err();
    assert!(matches!(error, LockError::InDoubt { .. }), "{error}");
    assert!(error.to_string().contains("`forget_doubt`"), "{error}");

    let retried = charge(cx.locks.lock("k").wait(LONG), must_not_run()).await;
    assert!(matches!(retried, Err(LockError::InDoubt { .. })));
    assert!(cx.other.forget_doubt(&before).await.unwrap());
}

async fn forget_is_rejected_while_a_call_is_running(cx: &Context) {
    let caller = cx.manager().await;
    let live = Call::of(|work| charge(caller.lock("k"), work)).await;
    assert!(cx.other.forget("k").await.unwrap_err().is_busy());
    assert!(cx.other.resolve("k", &5).await.unwrap_err().is_busy());
    let patient = cx.builder().wait(10 * LONG).build().await.unwrap();
    assert!(patient.forget("k").await.unwrap_err().is_busy());
    live.finish().await.unwrap();

    // If the reply to the save was lost, the caller saves its result again, which would undo
    // `forget`. The shutdown waits for that.
    caller.shutdown(LONG).await;
    assert!(cx.other.forget("k").await.unwrap());
    assert_eq!(
        charge(cx.locks.lock("k"), returns(2)).await.unwrap(),
        2,
        "the mark goes with the result"
    );
}

/// `forget` must hold the lock, because a delayed deletion could otherwise remove the result of the
/// next call.
async fn forget_holds_the_lock_while_deleting_a_saved_result(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    // A call without `at_most_once` saves its result, but doesn't delete the checked mark that the
    // failed attempt left behind.
    let attempt = once(cx.locks.lock("k")).recover(Duration::ZERO, || async { Ok(None) });
    attempt
        .run(fails(LockError::NotInstalled))
        .await
        .unwrap_err();
    let doubt = cx.other.doubt("k").await.unwrap().unwrap();
    let lookup = async { Ok::<Option<u32>, LockError>(None) };
    cx.other.recover(&doubt, lookup).await.unwrap();
    pay(cx.locks.lock("k"), returns(1)).await.unwrap();
    spy.inject(Fault::HoldAnswersTo("forget"));
    let forgetting = tokio::spawn(async move { locks.forget("k").await });
    until("the deletion", async || spy.requests().contains(&"forget")).await;
    assert!(cx.other.lock("k").acquire().await.unwrap_err().is_busy());
    spy.heal();
    assert!(forgetting.await.unwrap().unwrap());
}

async fn forget_is_rejected_even_if_the_running_call_has_lost_its_lock(cx: &Context) {
    let running = Call::of(|work| charge(cx.locks.lock("k").on_lost(OnLost::Finish), work)).await;
    cx.expire("k").await;
    let doubt = cx.other.doubt("k").await.unwrap().unwrap();
    assert_eq!(doubt.ended, None);
    let refused = cx.other.forget("k").await.unwrap_err();
    assert!(matches!(refused, LockError::InDoubt { .. }), "{refused}");
    let refused = cx.other.forget_doubt(&doubt).await.unwrap_err();
    assert!(
        refused.is_busy() && refused.to_string().contains("may still be running"),
        "{refused}"
    );
    assert_eq!(running.finish().await.unwrap(), 7);
    assert_eq!(
        charge(cx.other.lock("k").wait(LONG), must_not_run())
            .await
            .unwrap(),
        7
    );
}

async fn forget_doubt_does_not_clear_a_newer_attempt(cx: &Context) {
    leave_in_doubt(cx.locks.lock("k")).await;
    let seen = cx.other.doubt("k").await.unwrap().unwrap();
    let again = once(cx.locks.lock("k")).recover(Duration::ZERO, || async { Ok(None) });
    again.run(fails(LockError::NotInstalled)).await.unwrap_err();
    assert!(!cx.other.forget_doubt(&seen).await.unwrap());

    let seen = cx.other.doubt("k").await.unwrap().unwrap();
    assert!(cx.other.forget_doubt(&seen).await.unwrap());
    charge(cx.locks.lock("k"), returns(1)).await.unwrap();
    assert!(!cx.other.forget_doubt(&seen).await.unwrap());
    assert_eq!(charge(cx.locks.lock("k"), must_not_run()).await.unwrap(), 1);
}

async fn forget_doubt_is_rejected_before_the_settle_time_has_passed(cx: &Context) {
    let request = once(cx.locks.lock("k")).recover(TTL, || async { Ok(None) });
    request
        .run(fails(LockError::NotInstalled))
        .await
        .unwrap_err();
    let doubt = cx.other.doubt("k").await.unwrap().unwrap();
    let refused = cx.other.forget_doubt(&doubt).await;
    assert!(
        matches!(refused, Err(LockError::InDoubt { retry_after: Some(left), .. }) if left > TTL / 2),
        "{refused:?}"
    );
    let refused = cx.other.forget("k").await;
    assert!(matches!(refused, Err(LockError::InDoubt { .. })));
}

/// Each attempt uses a new lock manager, which hasn't seen the in-progress marker before. This
/// mimics an operator who runs the `distlock` command repeatedly.
async fn a_new_process_can_clear_an_in_doubt_key_after_the_settle_time(cx: &Context) {
    let request = once(cx.locks.lock("k")).recover(Duration::from_secs(1), || async { Ok(None) });
    let failed = request.run(fails(LockError::NotInstalled)).await;
    assert!(matches!(failed, Err(LockError::NotInstalled)), "{failed:?}");
    let doubt = cx.other.doubt("k").await.unwrap().unwrap();
    loop {
        match cx.manager().await.forget_doubt(&doubt).await {
            Err(LockError::InDoubt {
                retry_after: Some(left),
                ..
            }) => {
                assert!(
                    doubt.since.elapsed().unwrap() < LONG,
                    "the doubt never settles"
                );
                sleep(left).await;
            }
            forgotten => return assert!(forgotten.unwrap()),
        }
    }
}

async fn an_in_doubt_key_records_when_and_why_the_call_failed(cx: &Context) {
    let ended = async |key: &str| {
        let has_ended = async || {
            cx.other
                .doubt(key)
                .await
                .unwrap()
                .is_some_and(|doubt| doubt.ended.is_some())
        };
        until("the end of the attempt", has_ended).await;
        let doubt = cx.other.doubt(key).await.unwrap().unwrap();
        assert!(doubt.ended >= Some(doubt.since), "{doubt:?}");
        doubt.error
    };
    let failing = once(cx.locks.lock("error")).save_error();
    let error = failing
        .run(fails(LockError::NotInstalled))
        .await
        .unwrap_err();
    assert_eq!(ended("error").await, Some(error.to_string()));

    let body = Body::default();
    poll_until(
        charge(cx.locks.lock("drop"), body.returns(1)),
        body.started(),
    )
    .await;
    assert!(ended("drop").await.unwrap().contains("cancelled"));

    let stopped = cx.manager().await;
    let call = Call::of(|work| charge(stopped.lock("lost"), work)).await;
    stopped.shutdown(Duration::ZERO).await;
    lost(call.ended().await);
    assert!(ended("lost").await.unwrap().contains("lock `lost`"));
}

/// A nested call shares its lock token with the outer call. After the nested call fails, the outer
/// call still holds the lock, but that must not make the failed call look as if it is still
/// running.
async fn an_in_doubt_key_is_listed_even_while_an_outer_call_holds_the_lock(cx: &Context) {
    under(cx.locks.lock("k"), async {
        leave_in_doubt(cx.locks.lock("k")).await;
        assert_eq!(listed(cx, "").await, ["k"]);
    })
    .await;
}

async fn a_key_can_stay_in_doubt_for_longer_than_results_are_retained(cx: &Context) {
    let year = 365 * KEEP;
    let request = || {
        let request = cx
            .locks
            .lock("k")
            .idempotent(Duration::from_secs(1))
            .name("work");
        request.at_most_once().keep_doubt(year)
    };
    request()
        .run(fails(LockError::NotInstalled))
        .await
        .unwrap_err();
    let refused = request().run(must_not_run()).await.unwrap_err();
    let LockError::InDoubt {
        since,
        expires: Some(expires),
        ..
    } = refused
    else {
        panic!("{refused:?}")
    };
    assert!(expires > since + year - KEEP, "{refused}");
    assert!(
        refused
            .to_string()
            .contains("If you do nothing, it can run again in 36"),
        "{refused}"
    );

    // The result that `resolve` saves expires after the `idempotent` duration. After that, the
    // function can run again, because the key is no longer in doubt.
    assert!(cx.other.resolve("k", &1).await.unwrap());
    until("the next run", async || {
        request().run(returns(2)).await.unwrap() == 2
    })
    .await;
}

async fn resolve_leaves_no_in_progress_marker_behind(cx: &Context) {
    leave_in_doubt(cx.locks.lock("k")).await;
    for result in [1, 2] {
        assert!(cx.other.resolve("k", &result).await.unwrap());
        assert_mark_ends_with_result(cx, "after `resolve`").await;
        assert_eq!(
            charge(cx.locks.lock("k"), must_not_run()).await.unwrap(),
            result
        );
    }
}
