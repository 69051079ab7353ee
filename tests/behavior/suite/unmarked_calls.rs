//! Tests that an idempotent call without `at_most_once` doesn't start on a key that is in doubt.

use std::sync::Arc;

use distlock::Recovery;
use distlock::store::{
    Acquired, Answer, Boxed, Capabilities, Lock, Released, Renewed, Store, StoreError, Unsupported,
};

use super::at_most_once::{
    DECLINED, charge, clear_doubt, fails, leave_in_doubt, mark, must_not_run, once,
};
use super::*;

tests![
    a_key_in_doubt_rejects_the_call_however_it_asks_for_the_lock(Results),
    a_waiter_is_rejected_if_the_holder_leaves_the_key_in_doubt(Results),
    a_retry_is_rejected_if_the_holder_leaves_the_key_in_doubt(Results),
    a_nested_call_is_rejected_but_a_plain_lock_still_runs(Results),
    a_call_under_a_resumed_lock_is_rejected(Results, Tickets),
    blocking_and_stacked_calls_are_rejected(Results),
    an_attempt_that_has_lost_its_lock_rejects_the_call(Results),
    an_unreadable_mark_rejects_the_call(Results),
    concurrent_calls_each_get_the_answer_for_their_own_key(Results),
    the_call_runs_once_the_key_is_no_longer_in_doubt(Results),
    the_mark_of_a_success_does_not_outlast_its_result(Results),
    the_check_takes_at_most_one_request(Results),
    a_store_with_only_the_basic_methods_rejects_the_call(Results),
    the_function_does_not_run_if_the_mark_cannot_be_read(Results),
    a_call_that_is_dropped_during_the_check_releases_its_lock(Results)
];

#[track_caller]
fn assert_in_doubt(outcome: Outcome) {
    let error = outcome.unwrap_err();
    assert!(
        matches!(&error, LockError::InDoubt { key, retry_after: None, .. } if key == "k"),
        "{error:?}"
    );
}

async fn a_key_in_doubt_rejects_the_call_however_it_asks_for_the_lock(cx: &Context) {
    leave_in_doubt(cx.locks.lock("k")).await;
    let before = mark(cx).await;

    for keys in [&["k"][..], &["k", "a"], &["k", "z"]] {
        let request = || cx.other.lock_all(keys.iter().copied());
        for request in [
            request(),
            request().wait(LONG),
            request().fencing_token(true),
        ] {
            assert_in_doubt(pay(request, must_not_run()).await);
        }
    }
    assert_eq!(mark(cx).await, before);

    // Only the result's key counts.
    let elsewhere = cx.other.lock_all(["a", "k"]).wait(LONG);
    assert_eq!(pay(elsewhere, returns(1)).await.unwrap(), 1);
}

/// Starts an at-most-once call on `k` that will leave the key in doubt.
async fn failing_attempt(locks: &LockManager) -> Call {
    let fail = |work: Work<'static>| work.map(|_| Err(LockError::NotInstalled)).boxed();
    Call::of(|work| charge(locks.lock("k").wait(LONG), fail(work))).await
}

async fn a_waiter_is_rejected_if_the_holder_leaves_the_key_in_doubt(cx: &Context) {
    let attempt = failing_attempt(&cx.locks).await;
    let (remote, spy) = cx.spied().await;
    let mut waiters = vec![start(pay(remote.lock("k").wait(LONG), must_not_run())).await];
    until("a refusal", async || spy.requests().len() > 1).await;

    // A plain call in the holder's process would hand its lock over to the next local caller.
    let plain = start(cx.locks.lock("k").wait(LONG).run(returns(1)).boxed()).await;
    for request in [cx.locks.lock("k"), cx.other.lock_all(["k", "a"])] {
        waiters.push(start(pay(request.wait(LONG), must_not_run())).await);
    }

    attempt.finish().await.unwrap_err();
    assert_eq!(plain.await.unwrap().unwrap(), 1);
    for waiter in waiters {
        assert_in_doubt(waiter.await.unwrap());
    }
}

async fn a_retry_is_rejected_if_the_holder_leaves_the_key_in_doubt(cx: &Context) {
    // The first attempts are refused while the key has no mark yet.
    let (locks, spy) = cx.spied().await;
    let mut retrying = None;
    under(cx.locks.lock("k"), async {
        retrying = Some(start(pay(locks.lock("k").retry(1_000), must_not_run())).await);
        until("a retry", async || spy.requests().len() > 1).await;
        leave_in_doubt(cx.locks.lock("k")).await;
    })
    .await;

    assert_in_doubt(retrying.unwrap().await.unwrap());
}

async fn a_nested_call_is_rejected_but_a_plain_lock_still_runs(cx: &Context) {
    leave_in_doubt(cx.locks.lock("k")).await;

    for outer in ["k", "a"] {
        under(cx.other.lock(outer).wait(LONG), async {
            for keys in [&["k"][..], &["k", "a"]] {
                let nested = cx.other.lock_all(keys.iter().copied()).wait(LONG);
                assert_in_doubt(pay(nested, must_not_run()).await);
            }
            assert!(Lease::current().unwrap().is_held());
        })
        .await;
    }

    // An outer call only learns about the mark of the key that it saves its own result under.
    let nested = pay(cx.other.lock("k"), must_not_run());
    assert_in_doubt(pay(cx.other.lock_all(["batch", "k"]).wait(LONG), nested).await);

    // An attempt's own mark doesn't concern a nested call that saves its result elsewhere.
    let nested = pay(cx.locks.lock_all(["label", "order"]), returns(2));
    assert_eq!(charge(cx.locks.lock("order"), nested).await.unwrap(), 2);
}

async fn a_call_under_a_resumed_lock_is_rejected(cx: &Context) {
    leave_in_doubt(cx.locks.lock("k")).await;
    let guard = hold(cx.locks.lock("k").wait(LONG)).await;
    let ticket = guard.suspend(TTL).boxed().await.unwrap();

    let nested = pay(cx.other.lock("k"), must_not_run());
    assert_in_doubt(cx.other.lock("k").resume(ticket).run(nested).boxed().await);
}

async fn blocking_and_stacked_calls_are_rejected(cx: &Context) {
    #[distributed_lock(key = "k", global, blocking, wait = LONG, idempotent = "1h", manager = locks)]
    fn blocking(locks: &LockManager) -> Outcome {
        Ok(1)
    }

    #[distributed_lock(key = "k", global, wait = LONG, idempotent = "1h")]
    #[distributed_lock(key = "a", global, wait = LONG)]
    async fn above() -> Outcome {
        Ok(1)
    }

    #[distributed_lock(key = "a", global, wait = LONG, idempotent = "1h", at_most_once)]
    #[distributed_lock(key = "k", global, wait = LONG, idempotent = "1h")]
    async fn below() -> Outcome {
        Ok(1)
    }

    leave_in_doubt(cx.other.lock("k")).await;
    let locks = cx.locks.clone();
    assert_in_doubt(
        tokio::task::spawn_blocking(move || blocking(&locks))
            .await
            .unwrap(),
    );
    assert_in_doubt(above().await);
    assert_in_doubt(below().await);
    assert_eq!(cx.other.doubt("a").await.unwrap(), None);
}

async fn an_attempt_that_has_lost_its_lock_rejects_the_call(cx: &Context) {
    let running = Call::of(|work| charge(cx.locks.lock("k").on_lost(OnLost::Finish), work)).await;
    cx.expire("k").await;

    assert_in_doubt(pay(cx.other.lock("k").wait(LONG), must_not_run()).await);
    assert_eq!(running.finish().await.unwrap(), 7);
}

async fn an_unreadable_mark_rejects_the_call(cx: &Context) {
    let token = "0f8fad5b-d9cb-469f-a165-70867728950e";
    let mut lock = Lock::new("k%distlock.mark", token, TTL);
    lock.timeout = LONG;
    let store = cx.other.store();
    store.replace_result(lock, None, "?", TTL).await.unwrap();

    assert_in_doubt(pay(cx.locks.lock("k"), must_not_run()).await);
    clear_doubt(&cx.other, "k").await;
    assert_eq!(
        pay(cx.locks.lock("k").wait(LONG), returns(1))
            .await
            .unwrap(),
        1
    );
}

/// Concurrent acquisitions are sent in batches, and PostgreSQL reorders their members by key.
async fn concurrent_calls_each_get_the_answer_for_their_own_key(cx: &Context) {
    for has_second_key in [false, true] {
        let key = |order: u32| format!("order:{has_second_key}:{order}");
        let is_in_doubt = |order: &u32| order.is_multiple_of(3);
        for order in (0..12).filter(is_in_doubt) {
            leave_in_doubt(cx.locks.lock(key(order))).await;
        }

        let calls = (0..12).rev().map(|order| {
            let second = has_second_key.then(|| format!("item:{order}"));
            let request = cx.other.lock_all([key(order)].into_iter().chain(second));
            pay(request.wait(LONG), returns(order)).map(move |outcome| (order, outcome))
        });
        for (order, outcome) in join_all(calls).await {
            match outcome {
                Err(LockError::InDoubt { .. }) => assert!(is_in_doubt(&order), "{order}"),
                outcome => assert!(
                    outcome.is_ok() && !is_in_doubt(&order),
                    "{order}: {outcome:?}"
                ),
            }
        }
    }
}

async fn the_call_runs_once_the_key_is_no_longer_in_doubt(cx: &Context) {
    let declined = charge(cx.locks.lock("declined"), fails(DECLINED));
    declined.await.unwrap_err();

    leave_in_doubt(cx.locks.lock("cleared")).await;
    clear_doubt(&cx.other, "cleared").await;

    let attempt = once(cx.locks.lock("checked")).recover(Duration::ZERO, || async { Ok(None) });
    attempt
        .run(fails(LockError::NotInstalled))
        .await
        .unwrap_err();
    let doubt = cx.other.doubt("checked").await.unwrap().unwrap();
    let lookup = async { Ok::<Option<u32>, LockError>(None) };
    assert_eq!(
        cx.other.recover(&doubt, lookup).await.unwrap(),
        Recovery::NotDone
    );

    for key in ["declined", "cleared", "checked"] {
        let paid = pay(cx.other.lock(key).wait(LONG), returns(1)).await;
        assert!(matches!(paid, Ok(1)), "{key}: {paid:?}");
    }
}

/// If Redis can fail over, a call with several keys leaves its mark beside its result.
async fn the_mark_of_a_success_does_not_outlast_its_result(cx: &Context) {
    let caller = cx.manager().await;
    let request = |locks: &LockManager, key| locks.lock_all([key, "a"]).wait(LONG);
    let brief = request(&caller, "expired")
        .idempotent(Duration::from_secs(2))
        .name("brief");
    brief.at_most_once().run(returns(1)).boxed().await.unwrap();
    charge(request(&caller, "forgotten"), returns(1))
        .await
        .unwrap();
    caller.shutdown(LONG).await;

    assert!(cx.other.forget("forgotten").await.unwrap());
    let has_expired = async || cx.other.status("expired").await.unwrap().result.is_none();
    until("the result's expiry", has_expired).await;

    for key in ["forgotten", "expired"] {
        let paid = pay(request(&cx.other, key), returns(2)).await;
        assert!(matches!(paid, Ok(2)), "{key}: {paid:?}");
    }
}

async fn the_check_takes_at_most_one_request(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    pay(locks.lock("first"), returns(0)).await.unwrap();
    let requests_of = async |call: Work<'static>| {
        let before = spy.requests().len();
        call.await.unwrap();
        spy.requests()[before..].to_vec()
    };

    let url = cx
        .fixture
        .address("")
        .map_or("memory:".to_owned(), |it| it.0);
    let expected: &[&str] = match url.split(':').next().unwrap() {
        "memory" | "redis" | "redis-sentinel" | "postgres" => &["acquire", "release"],
        _ => &["acquire", "result", "release"],
    };
    let first = requests_of(pay(locks.lock("k"), returns(1))).await;
    assert_eq!(first, expected);
    let fenced = locks.lock("fenced").fencing_token(true).wait(LONG);
    assert_eq!(requests_of(pay(fenced, returns(1))).await, expected);

    // A call with several keys looks for its result first.
    let several = requests_of(pay(locks.lock_all(["b", "a"]), returns(1))).await;
    assert_eq!(several[1..expected.len()], expected[..expected.len() - 1]);
    assert_eq!(several[expected.len()], "release");

    let replay = requests_of(pay(locks.lock("k"), must_not_run())).await;
    assert_eq!(replay, ["acquire"]);
    let plain = requests_of(locks.lock("plain").run(returns(1)).boxed()).await;
    assert_eq!(plain, ["acquire", "release"]);
}

/// Stands in for a custom store without `status`, `replace_result` or a queue.
#[derive(Debug)]
struct Basic {
    inner: Arc<dyn Store>,
    rejects_reads: bool,
}

impl Basic {
    async fn manager(inner: Arc<dyn Store>, rejects_reads: bool) -> LockManager {
        let builder = LockManager::builder().store(Basic {
            inner,
            rejects_reads,
        });
        builder
            .ttl(TTL)
            .command_timeout(LONG)
            .build()
            .await
            .unwrap()
    }
}

impl Store for Basic {
    harness::forward_store!(inner: acquire, renew, release, connect);

    fn check(&self, _: &Lock<'_>) -> Result<(), Unsupported> {
        Ok(())
    }

    fn capabilities(&self, _: &str) -> Capabilities<'_> {
        Capabilities::standalone(self)
    }

    fn result<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<String>, StoreError>> {
        if self.rejects_reads {
            return Box::pin(async { Err(StoreError::permanent("no permission")) });
        }
        self.inner.result(lock)
    }
}

async fn a_store_with_only_the_basic_methods_rejects_the_call(cx: &Context) {
    leave_in_doubt(cx.locks.lock("k")).await;
    let locks = Basic::manager(cx.manager().await.store(), false).await;

    assert_in_doubt(pay(locks.lock("k").wait(LONG), must_not_run()).await);
    assert_eq!(pay(locks.lock("other"), returns(1)).await.unwrap(), 1);
    locks.shutdown(LONG).await;
}

async fn the_function_does_not_run_if_the_mark_cannot_be_read(cx: &Context) {
    let (spied, spy) = cx.spied().await;
    let locks = Basic::manager(spied.store(), true).await;

    let error = pay(locks.lock("k"), must_not_run()).await.unwrap_err();
    assert!(
        error.to_string().contains("read the mark of `k`"),
        "{error}"
    );
    spy.until_released("k").await;
    locks.shutdown(LONG).await;
}

async fn a_call_that_is_dropped_during_the_check_releases_its_lock(cx: &Context) {
    let (spied, spy) = cx.spied().await;
    let locks = Basic::manager(spied.store(), false).await;

    spy.inject(Fault::HoldRequestsTo("result"));
    let is_reading = until("the read", async || spy.requests().contains(&"result"));
    poll_until(pay(locks.lock("k"), must_not_run()), is_reading).await;
    spy.until_released("k").await;

    assert!(mark(cx).await.is_null());
    assert_eq!(
        pay(cx.other.lock("k").wait(LONG), returns(1))
            .await
            .unwrap(),
        1
    );
    locks.shutdown(LONG).await;
}
