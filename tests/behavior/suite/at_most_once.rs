//! No function starts again after an attempt without a known end, until `recover` has decided.

use std::sync::Arc;

use distlock::AtMostOnceRequest;
use distlock::store::{
    Acquired, Answer, Boxed, Lock, LockStatus, Released, Renewed, Store, StoreError, Unsupported,
};
use harness::proxy::Way;

use super::*;

tests![
    duplicate_gets_the_result(Results),
    every_other_end_leaves_a_doubt(Results),
    crash_leaves_a_doubt(Results),
    definite_error_leaves_no_doubt(Results),
    unstarted_body_leaves_no_doubt(Results),
    recovered_result_is_saved(Results),
    body_runs_again_after_settle(Results),
    store_tells_the_age_of_a_mark(Results),
    renewal_leaves_the_mark_alone(Results),
    success_leaves_no_mark(Results),
    success_takes_few_requests(Results),
    dropped_call_frees_its_lock_with_the_third_request(Results),
    no_call_returns_before_its_mark_is_closed(Results),
    recover_replaces_an_unreadable_result(Results),
    recover_outlives_its_caller(Results),
    many_calls_keep_their_locks(Results, Servers),
    slow_link_keeps_the_lock(Results, Proxies),
    refused_retry_spares_a_late_result(Results),
    default_replacement_works(Results),
    other_fingerprint_is_refused_in_doubt(Results),
    late_end_spares_the_successor(Results),
    short_result_leaves_no_mark(Results),
    nested_attempts_are_told_apart(Results)
];

pub(super) const KEEP: Duration = Duration::from_secs(86_400);

/// Stands for a declined card. Any other error stands for a timeout.
pub(super) const DECLINED: LockError = LockError::AlreadyInstalled;

pub(super) fn once(request: LockRequest) -> AtMostOnceRequest<'static, u32, LockError> {
    request
        .idempotent(KEEP)
        .at_most_once()
        .definite(|error| matches!(error, LockError::AlreadyInstalled))
}

pub(super) fn charge(request: LockRequest, work: Work<'static>) -> Work<'static> {
    once(request).run(work).boxed()
}

pub(super) fn must_not_run() -> Work<'static> {
    async { panic!("the function runs again") }.boxed()
}

pub(super) fn fails(error: LockError) -> Work<'static> {
    async { Err(error) }.boxed()
}

pub(super) async fn leave_in_doubt(request: LockRequest) {
    let failed = charge(request, fails(LockError::NotInstalled)).await;
    assert!(matches!(failed, Err(LockError::NotInstalled)), "{failed:?}");
}

/// Returns who has left the key in doubt.
async fn doubted(request: LockRequest) -> String {
    match charge(request, must_not_run()).await {
        Err(LockError::InDoubt {
            owner,
            retry_after: None,
            ..
        }) => owner,
        other => panic!("not in doubt, but {other:?}"),
    }
}

/// Returns the mark of the key `k`, or null.
pub(super) async fn mark(cx: &Context) -> serde_json::Value {
    let mut lock = Lock::new("k%distlock.mark", "", TTL);
    lock.timeout = LONG;
    let text = cx.other.store().result(lock).await.unwrap();
    text.map(|text| serde_json::from_str(&text).unwrap())
        .unwrap_or_default()
}

/// Requires that the mark of `k` is gone. On another shard than its result, it may stay until then.
pub(super) async fn assert_mark_ends_with_result(cx: &Context, case: &str) {
    let mark = mark(cx).await;
    let store = cx.other.store();
    if store.shard("k") == store.shard("k%distlock.mark") {
        return assert!(mark.is_null(), "{case}: {mark}");
    }
    let keep = Duration::from_millis(mark["keep"].as_u64().unwrap());
    assert!(KEEP / 2 < keep && keep < KEEP, "{case}: {mark}");
}

fn recover(
    request: LockRequest,
    settle: Duration,
    found: Option<u32>,
    work: Work<'static>,
) -> Work<'static> {
    once(request)
        .recover(settle, move || async move { Ok(found) })
        .run(work)
        .boxed()
}

async fn duplicate_gets_the_result(cx: &Context) {
    let first = Call::of(|work| charge(cx.locks.lock("k").wait(LONG), work)).await;
    assert_eq!(
        mark(cx).await["state"],
        "running",
        "the mark comes before the body"
    );
    let [local, remote] = [&cx.locks, &cx.other]
        .map(|locks| tokio::spawn(charge(locks.lock("k").wait(LONG), must_not_run())));
    assert!(
        charge(cx.other.lock("k"), must_not_run())
            .await
            .unwrap_err()
            .is_busy()
    );
    assert_eq!(first.finish().await.unwrap(), 7);
    assert_eq!(
        [
            local.await.unwrap().unwrap(),
            remote.await.unwrap().unwrap()
        ],
        [7, 7]
    );
}

async fn every_other_end_leaves_a_doubt(cx: &Context) {
    leave_in_doubt(cx.locks.lock("error")).await;
    assert_eq!(doubted(cx.other.lock("error")).await, "ours");

    // This panic prints nothing, so it can't be taken for a failure.
    let panics = async { std::panic::resume_unwind(Box::new(())) }.boxed();
    assert!(
        tokio::spawn(charge(cx.locks.lock("panic"), panics))
            .await
            .unwrap_err()
            .is_panic()
    );
    let body = Body::default();
    poll_until(
        charge(cx.locks.lock("drop"), body.returns(1)),
        body.started(),
    )
    .await;
    let stopped = cx.manager().await;
    let call = Call::of(|work| charge(stopped.lock("shutdown"), work)).await;
    stopped.shutdown(Duration::ZERO).await;
    assert_eq!(lost(call.ended().await), LostReason::Shutdown);
    let held_too_long = charge(
        cx.locks.lock("max_hold").max_hold(SHORT_TTL),
        pending().boxed(),
    )
    .await;
    assert_eq!(lost(held_too_long), LostReason::HeldTooLong);
    for key in ["panic", "drop", "shutdown", "max_hold"] {
        doubted(cx.other.lock(key).wait(LONG)).await;
    }
}

/// To the store, a holder whose lock has expired has crashed.
async fn crash_leaves_a_doubt(cx: &Context) {
    let first = Call::of(|work| {
        charge(
            cx.locks.lock_all(["k", "a"]),
            work.map(|_| Err(LockError::NotInstalled)).boxed(),
        )
    })
    .await;
    cx.expire("k").await;
    cx.expire("a").await;
    assert_eq!(
        doubted(cx.other.lock_all(["k", "a"]).wait(LONG)).await,
        "ours"
    );
    let early = recover(
        cx.other.lock_all(["k", "a"]),
        Duration::ZERO,
        None,
        must_not_run(),
    )
    .await
    .unwrap_err();
    let LockError::InDoubt {
        retry_after: Some(left),
        ..
    } = early
    else {
        panic!("{early:?}")
    };
    assert!(
        left > TTL / 2 && early.is_transient(),
        "the first attempt may run until its lease ends: {early}"
    );
    first.finish().await.unwrap_err();
}

async fn definite_error_leaves_no_doubt(cx: &Context) {
    for locks in [&cx.locks, &cx.other, &cx.locks] {
        assert!(matches!(
            charge(locks.lock("k"), fails(DECLINED)).await,
            Err(LockError::AlreadyInstalled)
        ));
    }
    assert_eq!(charge(cx.other.lock("k"), returns(2)).await.unwrap(), 2);
}

/// The store has the mark, and the call is dropped before it hears that.
async fn unstarted_body_leaves_no_doubt(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    // The acquisition has created the mark, or else the next request does.
    let method = if is_piggybacked(cx).await {
        "acquire"
    } else {
        "replace_result"
    };
    spy.inject(Fault::HoldAnswersTo(method));
    poll_until(
        charge(locks.lock("k"), must_not_run()),
        until("the mark", async || mark(cx).await.is_object()),
    )
    .await;
    spy.heal();
    assert_eq!(
        charge(cx.other.lock("k").wait(LONG), returns(2))
            .await
            .unwrap(),
        2
    );
}

async fn recovered_result_is_saved(cx: &Context) {
    assert_eq!(
        recover(cx.locks.lock("new"), TTL, Some(1), returns(2))
            .await
            .unwrap(),
        2,
        "only a doubt is recovered"
    );
    leave_in_doubt(cx.locks.lock("k")).await;
    let failing = once(cx.other.lock("k")).recover(Duration::ZERO, || async { Err(DECLINED) });
    assert!(matches!(
        failing.run(must_not_run()).await,
        Err(LockError::AlreadyInstalled)
    ));
    assert_eq!(
        doubted(cx.other.lock("k")).await,
        "ours",
        "a definite error of `recover` proves nothing"
    );
    assert_eq!(
        recover(cx.other.lock("k"), TTL, Some(5), must_not_run())
            .await
            .unwrap(),
        5
    );
    assert_eq!(charge(cx.locks.lock("k"), must_not_run()).await.unwrap(), 5);
}

async fn body_runs_again_after_settle(cx: &Context) {
    const SETTLE: Duration = Duration::from_secs(2);
    let begin = Instant::now();
    leave_in_doubt(cx.locks.lock("k")).await;
    let last_question = std::sync::Mutex::new(begin);
    let ask = || async {
        *last_question.lock().unwrap() = Instant::now();
        Ok(None)
    };
    let request = cx
        .other
        .lock("k")
        .wait(LONG)
        .idempotent(KEEP)
        .at_most_once()
        .recover(SETTLE, ask);
    assert!(matches!(
        request.run(fails(LockError::NotInstalled)).await,
        Err(LockError::NotInstalled)
    ));
    assert!(
        *last_question.lock().unwrap() >= begin + SETTLE,
        "only a `None` from after `settle` counts"
    );
    assert_eq!(doubted(cx.locks.lock("k")).await, "other");
}

/// Each caller is a new process, which has never seen the mark.
async fn store_tells_the_age_of_a_mark(cx: &Context) {
    leave_in_doubt(cx.locks.lock("k")).await;
    // Kubernetes has no clock that could tell it, so there one process has to see the mark for that
    // long.
    let is_told = cx
        .fixture
        .address("")
        .is_none_or(|(url, _)| !url.starts_with("kubernetes"));
    until("the end of `settle`", async || {
        let locks = if is_told {
            cx.manager().await
        } else {
            cx.other.clone()
        };
        let outcome = recover(locks.lock("k"), Duration::from_secs(1), None, returns(2)).await;
        if outcome.is_err() {
            // Each try connects anew.
            sleep(Duration::from_secs(1)).await;
        }
        outcome.is_ok()
    })
    .await;
}

async fn renewal_leaves_the_mark_alone(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let first = Call::of(|work| charge(locks.lock("k").ttl(SHORT_TTL), work)).await;
    let before = spy.requests().len();
    until("a renewal", async || spy.requests().len() > before).await;
    assert_eq!(spy.requests()[before], "renew");
    until("another request", async || {
        spy.requests().len() > before + 1
    })
    .await;
    assert_eq!(spy.requests()[before + 1], "renew");
    assert_eq!(first.finish().await.unwrap(), 7);
}

/// Each way in which a result gets saved: with the release, after a queue, with several keys, under
/// an outer lock, and from `recover`.
async fn success_leaves_no_mark(cx: &Context) {
    let assert_no_mark = async |case: &str| {
        assert_mark_ends_with_result(cx, case).await;
        assert!(cx.locks.forget("k").await.unwrap(), "{case}");
    };
    charge(cx.locks.lock("k"), returns(1)).await.unwrap();
    assert_no_mark("of a plain call").await;

    let holder = hold(cx.other.lock("k")).await;
    let waiting = start(charge(cx.locks.lock("k").wait(LONG), returns(1))).await;
    cx.until_waiters("k", usize::from(cx.has(Capability::Queue)))
        .await;
    holder.release().await.unwrap();
    waiting.await.unwrap().unwrap();
    assert_no_mark("of a waiter").await;

    charge(cx.locks.lock_all(["k", "a"]), returns(1))
        .await
        .unwrap();
    assert_no_mark("of several keys").await;

    under(
        cx.locks.lock("k"),
        charge(cx.locks.lock("k"), returns(1)).map(|paid| assert_eq!(paid.unwrap(), 1)),
    )
    .await;
    assert_no_mark("of a nested call").await;

    leave_in_doubt(cx.locks.lock("k")).await;
    recover(cx.other.lock("k"), TTL, Some(5), must_not_run())
        .await
        .unwrap();
    assert_no_mark("after `recover`").await;
}

/// Returns whether the store creates a mark with the acquisition.
async fn is_piggybacked(cx: &Context) -> bool {
    let (locks, spy) = cx.spied().await;
    let call = Call::of(|work| charge(locks.lock("probe"), work)).await;
    let requests = spy.requests();
    call.finish().await.unwrap();
    requests == ["acquire"]
}

async fn success_takes_few_requests(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let call = Call::of(|work| charge(locks.lock("k").fencing_token(true), work)).await;
    call.finish().await.unwrap();
    let url = cx
        .fixture
        .address("")
        .map_or("memory:".to_owned(), |(url, _)| url);
    let expected: &[&str] = match url.split(':').next().unwrap() {
        "memory" | "redis" | "redis-sentinel" | "postgres" => &["acquire", "release"],
        "file" => &["acquire", "replace_result", "release"],
        _ => &["acquire", "replace_result", "release", "replace_result"],
    };
    assert_eq!(spy.requests(), expected);
}

/// The call looks for a result, records its end in the mark, and only then releases.
async fn dropped_call_frees_its_lock_with_the_third_request(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let body = Body::default();
    let mut call = charge(locks.lock("k"), body.returns(1));
    poll_until(&mut call, body.started()).await;
    let before = spy.requests().len();

    spy.inject(Fault::HoldRequestsTo("result"));
    drop(call);

    let expected = ["result", "replace_result", "release"];
    for (index, method) in expected.into_iter().enumerate() {
        spy.inject(Fault::HoldRequestsTo(method));
        until(method, async || spy.requests()[before..].contains(&method)).await;
        assert_eq!(cx.holders("k").await, 1);
        assert_eq!(spy.requests()[before..], expected[..=index]);
    }
    spy.heal();
}

/// A process may exit as soon as the call has returned.
async fn no_call_returns_before_its_mark_is_closed(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    // With several keys, the deletion takes a request of its own on most stores.
    for keys in [&["k"][..], &["k", "a"]] {
        let request = || locks.lock_all(keys.iter().copied()).wait(LONG);
        let body = Body::default();
        let mut first = tokio::spawn(charge(request(), body.returns(1)));
        body.started().await;
        spy.inject(Fault::HoldRequestsTo("replace_result"));
        body.finish();
        cx.until_saved("k").await;
        // A call that doesn't wait for the deletion returns within this time.
        if let Ok(returned) = tokio::time::timeout(Duration::from_millis(200), &mut first).await {
            returned.unwrap().unwrap();
            assert_mark_ends_with_result(cx, "after an early return").await;
            spy.heal();
        } else {
            spy.heal();
            first.await.unwrap().unwrap();
            assert_mark_ends_with_result(cx, "after the return").await;
        }
        assert!(locks.forget("k").await.unwrap());
    }
}

async fn recover_replaces_an_unreadable_result(cx: &Context) {
    let request = cx.locks.lock("k").idempotent(KEEP).at_most_once();
    let of_another_type = request.run(async { Ok::<_, LockError>("receipt".to_owned()) });
    of_another_type.await.unwrap();
    let retry = |found| recover(cx.other.lock("k").wait(LONG), TTL, found, must_not_run());
    for retry in join_all([Some(5); 3].map(retry)).await {
        assert_eq!(retry.unwrap(), 5);
    }
    let unknown = retry(None).await;
    assert!(
        matches!(unknown, Err(LockError::UnreadableResult { .. })),
        "{unknown:?}"
    );
    let other = cx
        .other
        .lock("k")
        .idempotent(KEEP)
        .fingerprint(&900)
        .at_most_once();
    let other = other
        .recover(TTL, || async { Ok(Some(5)) })
        .run(must_not_run())
        .await;
    assert!(
        matches!(other, Err(LockError::DifferentRequest { .. })),
        "{other:?}"
    );
}

async fn recover_outlives_its_caller(cx: &Context) {
    for (key, found) in [("paid", Some(5)), ("unpaid", None)] {
        leave_in_doubt(cx.locks.lock(key)).await;
        let search = Body::default();
        let searching = search.clone();
        let request = once(cx.other.lock(key)).recover(Duration::ZERO, move || {
            searching.returns(0).map(move |_| Ok(found))
        });
        let call = request
            .on_drop(distlock::OnDrop::Finish)
            .run(must_not_run());
        poll_until(call, search.started()).await;
        search.finish();
        let retry = charge(cx.locks.lock(key).wait(LONG), returns(2));
        assert_eq!(retry.await.unwrap(), found.unwrap_or(2));
    }
}

/// The calls outlast their ttl, 5 ms from the store, and so does a bystander without a mark.
async fn many_calls_keep_their_locks(cx: &Context) {
    // Kubernetes has no batches, and a server that allows only few requests a second.
    let calls = if cx.has(Capability::Queue) { 400 } else { 40 };
    for proxy in cx.servers().proxies() {
        proxy.delay(Way::Replies, Duration::from_millis(5));
    }
    let ttl = ttl_for_burst(cx, calls).await;

    let request = |key: String| cx.locks.lock(key).ttl(ttl).wait(LONG);
    let bystander = Call::idempotent(request("bystander".to_owned())).await;
    let all_run = Arc::new(Barrier::new(calls));
    let work = || {
        let all_run = all_run.clone();
        async move {
            all_run.wait().await;
            sleep(ttl).await;
            Ok(1)
        }
    };
    let charges = (0..calls)
        .map(|order| tokio::spawn(charge(request(format!("order:{order}")), work().boxed())));

    // If one call fails, the others wait at the barrier for ever. So don't await them in order.
    let mut charges: futures_util::stream::FuturesUnordered<_> = charges.collect();
    while let Some(call) = futures_util::StreamExt::next(&mut charges).await {
        call.unwrap().unwrap();
    }
    bystander.finish().await.unwrap();
}

/// Returns a ttl within which the store can serve this many concurrent calls.
async fn ttl_for_burst(cx: &Context, calls: usize) -> Duration {
    let is_zookeeper = cx
        .fixture
        .address("")
        .is_some_and(|(url, _)| url.starts_with("zookeeper"));
    if !is_zookeeper {
        return SHORT_TTL;
    }

    // On a slow machine, three freshly started JVMs can need more than the short ttl for a burst.
    // Send a trial burst to warm them up and time them. With the default ttl, it needs no renewals.
    let begin = Instant::now();
    let charges = (0..calls).map(|order| {
        let request = cx.locks.lock(format!("warm-up:{order}")).wait(LONG);
        charge(request, async { Ok(1) }.boxed())
    });
    let charges: Vec<_> = charges.map(tokio::spawn).collect();
    for call in charges {
        call.await.unwrap().unwrap();
    }

    cx.restart_deadline();
    (begin.elapsed() * 2).clamp(SHORT_TTL, LONG)
}

/// A renewal has time for only a few requests.
async fn slow_link_keeps_the_lock(cx: &Context) {
    // On MySQL, any renewal takes several round trips. `docs/guarantees.md` states that limit.
    let is_mysql = cx
        .fixture
        .address("")
        .is_some_and(|(url, _)| url.starts_with("mysql"));
    let round_trip = if is_mysql {
        SHORT_TTL / 25
    } else {
        SHORT_TTL / 8
    };
    let (locks, spy) = cx.spied().await;
    let call = Call::of(|work| charge(locks.lock("k").ttl(SHORT_TTL), work)).await;
    for proxy in cx.servers().proxies() {
        proxy.delay(Way::Replies, round_trip);
    }
    let renewals = || {
        spy.requests()
            .iter()
            .filter(|method| **method == "renew")
            .count()
    };
    until("four renewals", async || {
        renewals() >= 4 || !call.body.is_running()
    })
    .await;
    for proxy in cx.servers().proxies() {
        proxy.pass();
    }
    assert_eq!(call.finish().await.unwrap(), 7);
}

/// Somebody has the lock when the result arrives, but doesn't begin the work.
async fn refused_retry_spares_a_late_result(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let first = Call::of(|work| charge(locks.lock("k"), work)).await;
    cx.expire("k").await;
    let retry = hold(cx.other.lock("k")).await;
    let first = tokio::spawn(first.finish());
    let saves = || {
        spy.requests()
            .iter()
            .filter(|method| **method == "renew")
            .count()
    };
    until("a second try to save", async || saves() >= 2).await;
    retry.release().await.unwrap();
    cx.until_saved("k").await;
    assert_eq!(lost(first.await.unwrap()), LostReason::Gone);
    assert_eq!(
        charge(cx.other.lock("k").wait(LONG), must_not_run())
            .await
            .unwrap(),
        7
    );
}

/// Wraps a store without `replace_result`, and so changes marks as earlier versions do.
#[derive(Debug)]
struct Wrapper {
    inner: Arc<dyn Store>,
}

impl Store for Wrapper {
    harness::forward_store!(inner: acquire, renew, release, result);
    harness::forward_store!(inner: check, connect, forget, status);
}

async fn default_replacement_works(cx: &Context) {
    let inner = cx.manager().await.store();
    let builder = LockManager::builder().store(Wrapper { inner });
    let wrapped = builder
        .ttl(TTL)
        .command_timeout(LONG)
        .build()
        .await
        .unwrap();
    charge(wrapped.lock("k"), fails(DECLINED))
        .await
        .unwrap_err();
    leave_in_doubt(wrapped.lock("k")).await;
    assert_eq!(mark(cx).await["state"], "ended");
    doubted(cx.locks.lock("k")).await;
    let rerun = recover(wrapped.lock("k"), Duration::ZERO, None, returns(2));
    assert_eq!(rerun.await.unwrap(), 2);
    wrapped.shutdown(LONG).await;
    assert_ne!(mark(cx).await["state"], "running");
}

async fn other_fingerprint_is_refused_in_doubt(_: &Context) {
    #[distributed_lock(key = "order:<id>", idempotent = "1h", fingerprint = cents, recover = find(), settle = Duration::ZERO)]
    async fn pay(id: u32, cents: u32) -> Outcome {
        Err(LockError::NotInstalled)
    }

    #[allow(clippy::unused_async)]
    async fn find() -> Result<Option<u32>, LockError> {
        Ok(Some(5))
    }

    assert!(matches!(pay(1, 100).await, Err(LockError::NotInstalled)));
    assert!(matches!(
        pay(1, 200).await,
        Err(LockError::DifferentRequest { .. })
    ));
    assert_eq!(pay(1, 100).await.unwrap(), 5);
}

/// The first call clears its mark only after a second one has begun.
async fn late_end_spares_the_successor(cx: &Context) {
    let first =
        Call::of(|work| charge(cx.locks.lock("k"), work.map(|_| Err(DECLINED)).boxed())).await;
    cx.expire("k").await;
    // The store loses the mark, too.
    let mut lock = Lock::new("k%distlock.mark", "", TTL);
    lock.timeout = LONG;
    assert!(cx.other.store().forget(lock).await.unwrap());
    leave_in_doubt(cx.other.lock("k").wait(LONG)).await;
    first.finish().await.unwrap_err();
    assert_eq!(doubted(cx.locks.lock("k").wait(LONG)).await, "other");
}

/// The mark of such a call is kept for longer than its result.
async fn short_result_leaves_no_mark(cx: &Context) {
    let pay = |value| {
        cx.locks
            .lock("k")
            .idempotent(Duration::from_secs(1))
            .at_most_once()
            .run(returns(value))
    };
    assert_eq!(pay(1).await.unwrap(), 1);
    until("the second run", async || pay(2).await.unwrap() == 2).await;
}

async fn nested_attempts_are_told_apart(cx: &Context) {
    under(cx.locks.lock("k"), async {
        charge(cx.locks.lock("k"), fails(DECLINED))
            .await
            .unwrap_err();
        leave_in_doubt(cx.locks.lock("k")).await;
        assert_eq!(doubted(cx.locks.lock("k")).await, "ours");
    })
    .await;
}
