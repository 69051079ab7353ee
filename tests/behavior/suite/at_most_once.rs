//! Tests that after an attempt with an unknown outcome, the function doesn't run again until
//! `recover` has determined what happened.
//!
//! Before the function starts, the call writes a *mark* to the store, which records the attempt.
//! The key is *in doubt* if the attempt stops and leaves its mark behind without a result.

use std::sync::Arc;

use distlock::AtMostOnceRequest;
use distlock::store::{
    Acquired, Answer, Boxed, Capabilities, Lock, LockStatus, Released, Renewed, Store, StoreError,
    Unsupported,
};
use harness::proxy::Way;

use super::*;

tests![
    duplicate_call_returns_the_saved_result(Results),
    error_panic_or_cancellation_leaves_the_key_in_doubt(Results, Clock),
    crash_leaves_the_key_in_doubt(Results),
    an_error_marked_as_definite_does_not_leave_the_key_in_doubt(Results),
    key_is_not_in_doubt_if_the_function_never_started(Results),
    a_result_found_by_the_recover_callback_is_saved(Results),
    the_function_runs_again_once_recovery_confirms_that_the_work_was_not_done(Results),
    the_store_reports_the_age_of_an_in_progress_marker(Results),
    renewing_the_lock_does_not_rewrite_the_in_progress_marker(Results, Clock),
    a_successful_call_leaves_no_in_progress_marker_behind(Results),
    a_successful_call_takes_two_to_four_requests(Results),
    a_cancelled_call_updates_its_in_progress_marker_before_releasing_the_lock(Results),
    a_call_deletes_its_in_progress_marker_before_returning(Results),
    recover_replaces_an_unreadable_result(Results),
    recover_keeps_running_after_its_caller_is_dropped(Results),
    many_concurrent_calls_do_not_lose_their_locks(Results, Servers, Clock),
    lock_is_not_lost_on_a_slow_link(Results, Proxies, Clock),
    result_is_saved_after_the_lock_expires_even_if_a_retry_briefly_holds_the_lock(Results),
    a_wrapper_must_forward_replace_result(Results),
    a_wrapper_cannot_skip_safety_checks_by_claiming_to_be_standalone(Results),
    at_most_once_works_on_a_store_that_does_not_implement_replace_result(Results),
    retrying_an_in_doubt_key_with_a_different_fingerprint_is_rejected(Results),
    a_late_cleanup_does_not_delete_the_in_progress_marker_of_a_newer_attempt(Results),
    key_is_not_in_doubt_after_a_short_lived_result_expires(Results),
    consecutive_at_most_once_calls_under_one_outer_lock_are_tracked_separately(Results)
];

pub(super) const KEEP: Duration = Duration::from_hours(24);

/// The error that represents a declined card, where the payment definitely didn't happen. Every
/// other error in these tests represents a timeout, where the outcome is unknown.
pub(super) const DECLINED: LockError = LockError::AlreadyInstalled;

pub(super) fn once(request: LockRequest) -> AtMostOnceRequest<'static, u32, LockError> {
    request
        .idempotent(KEEP)
        .name("work")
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

/// Clears a key that is in doubt.
pub(super) async fn clear_doubt(locks: &LockManager, key: &str) {
    let doubt = locks.doubt(key).await.unwrap().unwrap();
    assert!(locks.forget_doubt(&doubt).await.unwrap());
}

/// Asserts that the key is in doubt, and returns the owner name of the process that left it in
/// doubt.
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

/// Returns the in-progress marker for key `k`, or JSON null if there is none.
pub(super) async fn mark(cx: &Context) -> serde_json::Value {
    let mut lock = Lock::new("k%distlock.mark", "", TTL);
    lock.timeout = LONG;
    let text = cx.other.store().result(lock).await.unwrap();
    text.map_or_default(|text| serde_json::from_str(&text).unwrap())
}

/// Asserts that the in-progress marker for `k` is gone, unless a failover could preserve its deletion
/// but lose the result. In that case, the marker remains until the result expires.
pub(super) async fn assert_mark_ends_with_result(cx: &Context, case: &str) {
    let mark = mark(cx).await;
    let store = cx.other.store();
    let is_on_one_shard =
        store.capabilities("k").shard() == store.capabilities("k%distlock.mark").shard();
    let url = cx.fixture.address(&cx.namespace).unwrap_or_default().0;
    let may_fail_over = url.contains("sentinel://") || url.contains("cluster://");

    // If Redis can fail over, only the request that saves the result may delete the marker.
    if is_on_one_shard && (!may_fail_over || mark.is_null()) {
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

async fn duplicate_call_returns_the_saved_result(cx: &Context) {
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

async fn error_panic_or_cancellation_leaves_the_key_in_doubt(cx: &Context) {
    leave_in_doubt(cx.locks.lock("error")).await;
    assert_eq!(doubted(cx.other.lock("error")).await, "ours");

    // `resume_unwind` prints nothing, so the panic can't be mistaken for a test failure.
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

/// Simulates a crash by expiring the caller's locks, which looks the same to the store.
async fn crash_leaves_the_key_in_doubt(cx: &Context) {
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

async fn an_error_marked_as_definite_does_not_leave_the_key_in_doubt(cx: &Context) {
    for locks in [&cx.locks, &cx.other, &cx.locks] {
        assert!(matches!(
            charge(locks.lock("k"), fails(DECLINED)).await,
            Err(LockError::AlreadyInstalled)
        ));
    }
    assert_eq!(charge(cx.other.lock("k"), returns(2)).await.unwrap(), 2);
}

/// The call is dropped after the store has written its in-progress marker, but before the store's
/// reply arrives.
async fn key_is_not_in_doubt_if_the_function_never_started(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    warm_up(&locks, "first").await;
    // Depending on the store, the in-progress marker is written either when the lock is acquired or
    // by the next request.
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

async fn a_result_found_by_the_recover_callback_is_saved(cx: &Context) {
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

/// If the `recover` callback finds no result, its answer is only trusted once the `settle` time has
/// passed.
async fn the_function_runs_again_once_recovery_confirms_that_the_work_was_not_done(cx: &Context) {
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
        .name("work")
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

/// Each recovery attempt uses a new lock manager that has never seen the in-progress marker, so the
/// marker's age can only come from the store.
async fn the_store_reports_the_age_of_an_in_progress_marker(cx: &Context) {
    leave_in_doubt(cx.locks.lock("k")).await;
    // Kubernetes can't report the marker's age, because it doesn't expose a server clock. On that
    // store, reuse one lock manager, which observes the marker until `settle` has passed.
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
            // Pause between attempts, because each one opens a new connection.
            sleep(Duration::from_secs(1)).await;
        }
        outcome.is_ok()
    })
    .await;
}

async fn renewing_the_lock_does_not_rewrite_the_in_progress_marker(cx: &Context) {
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

/// Covers every path that saves a result: a plain call, a call that waited in the queue, a
/// multi-key call, a nested call, and a call whose `recover` callback finds the result.
async fn a_successful_call_leaves_no_in_progress_marker_behind(cx: &Context) {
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

/// Makes a lock manager's first at-most-once call, which may have to check the server before it
/// writes its in-progress marker.
async fn warm_up(locks: &LockManager, key: &str) {
    charge(locks.lock(key), returns(0)).await.unwrap();
}

/// Returns whether the store writes the in-progress marker in the same request that acquires the
/// lock.
async fn is_piggybacked(cx: &Context) -> bool {
    let (locks, spy) = cx.spied().await;
    warm_up(&locks, "first probe").await;
    let before = spy.requests().len();

    let call = Call::of(|work| charge(locks.lock("probe"), work)).await;
    let requests = spy.requests();
    call.finish().await.unwrap();
    requests[before..] == ["acquire"]
}

async fn a_successful_call_takes_two_to_four_requests(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    warm_up(&locks, "first").await;
    let before = spy.requests().len();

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
    assert_eq!(spy.requests()[before..], *expected);
}

/// A dropped call sends three requests. It checks for a saved result, updates its in-progress
/// marker to show that the attempt has ended, and only then releases the lock.
async fn a_cancelled_call_updates_its_in_progress_marker_before_releasing_the_lock(cx: &Context) {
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

/// A call must delete its in-progress marker itself instead of leaving that to a background task,
/// because the process may exit as soon as the call has returned.
async fn a_call_deletes_its_in_progress_marker_before_returning(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    // If a call locks several keys, most stores need a separate request to delete the marker.
    for keys in [&["k"][..], &["k", "a"]] {
        let request = || locks.lock_all(keys.iter().copied()).wait(LONG);
        let body = Body::default();
        let mut first = tokio::spawn(charge(request(), body.returns(1)));
        body.started().await;
        spy.inject(Fault::HoldRequestsTo("replace_result"));
        body.finish();
        cx.until_saved("k").await;
        // The spy is holding back any separate request to delete the marker. If the call returns
        // anyway, it must already have cleaned up the marker along with the release.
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
    let request = cx
        .locks
        .lock("k")
        .idempotent(KEEP)
        .name("work")
        .at_most_once();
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
        .name("work")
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

async fn recover_keeps_running_after_its_caller_is_dropped(cx: &Context) {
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

/// Runs many at-most-once calls for longer than their ttl, with 5 ms of latency to the store. An
/// ordinary idempotent call runs alongside them, and must also keep its lock.
async fn many_concurrent_calls_do_not_lose_their_locks(cx: &Context) {
    // Make fewer calls on Kubernetes, because it has no batch requests and its server allows only a
    // few requests per second.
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

    // Await the calls in the order in which they finish, because if one fails, the others wait at
    // the barrier forever.
    let mut charges: futures_util::stream::FuturesUnordered<_> = charges.collect();
    while let Some(call) = futures_util::StreamExt::next(&mut charges).await {
        call.unwrap().unwrap();
    }
    bystander.finish().await.unwrap();
}

/// Returns a ttl that is long enough for the store to serve `calls` concurrent calls.
async fn ttl_for_burst(cx: &Context, calls: usize) -> Duration {
    let is_zookeeper = cx
        .fixture
        .address("")
        .is_some_and(|(url, _)| url.starts_with("zookeeper"));
    if !is_zookeeper {
        return SHORT_TTL;
    }

    // Send a trial burst to warm up the three ZooKeeper JVMs and measure their speed, because on a
    // slow machine a burst can take longer than `SHORT_TTL`. The trial uses the default ttl, so its
    // locks don't need to be renewed.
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

/// Adds so much latency that each renewal only has time for a few round trips.
async fn lock_is_not_lost_on_a_slow_link(cx: &Context) {
    // Use a shorter delay on MySQL, where every renewal takes several round trips. This limitation
    // is documented in `docs/guarantees.md`.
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

/// The first call's lock expires, and a second caller acquires it without starting the work. The
/// first call must keep trying to save its result until the lock is free again.
async fn result_is_saved_after_the_lock_expires_even_if_a_retry_briefly_holds_the_lock(
    cx: &Context,
) {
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

/// Stands in for a custom store that has no compare-and-swap. In-progress markers are therefore
/// updated by the default implementation of `replace_result`.
#[derive(Debug)]
struct Wrapper {
    inner: Arc<dyn Store>,
}

impl Store for Wrapper {
    harness::forward_store!(inner: acquire, renew, release, result);
    harness::forward_store!(inner: connect, forget, status);

    // The inner store would reject the default `replace_result` if we forwarded this method.
    fn check(&self, _: &Lock<'_>) -> Result<(), Unsupported> {
        Ok(())
    }

    fn capabilities(&self, _: &str) -> Capabilities<'_> {
        Capabilities::standalone(self)
    }
}

async fn at_most_once_works_on_a_store_that_does_not_implement_replace_result(cx: &Context) {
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

async fn a_wrapper_must_forward_replace_result(cx: &Context) {
    #[derive(Debug)]
    struct Forgetful(Arc<dyn Store>);

    impl Store for Forgetful {
        harness::forward_store!(0: capabilities, acquire, renew, release);
        harness::forward_store!(0: check, connect, result, forget, status);
    }

    let builder = LockManager::builder().store(Forgetful(cx.manager().await.store()));
    let wrapped = builder.command_timeout(LONG).build().await.unwrap();
    let error = charge(wrapped.lock("k"), must_not_run()).await.unwrap_err();
    let text = format!("{error:?}");
    assert!(text.contains("forward `replace_result`"), "{text}");
    assert!(mark(cx).await.is_null());
}

async fn a_wrapper_cannot_skip_safety_checks_by_claiming_to_be_standalone(cx: &Context) {
    #[derive(Debug)]
    struct Mistaken(Arc<dyn Store>);

    impl Store for Mistaken {
        harness::forward_store!(0: acquire, renew, release);
        harness::forward_store!(0: check, connect, result, forget, status);

        fn capabilities(&self, _: &str) -> Capabilities<'_> {
            Capabilities::standalone(self)
        }
    }

    let url = cx.fixture.address("").map(|(url, _)| url);
    let has_checks = ["redis", "postgres", "mysql", "file"]
        .iter()
        .any(|scheme| url.as_ref().is_some_and(|url| url.starts_with(scheme)));
    if !has_checks {
        return;
    }

    let builder = LockManager::builder().store(Mistaken(cx.manager().await.store()));
    let wrapped = builder.command_timeout(LONG).build().await.unwrap();
    let error = charge(wrapped.lock("k"), must_not_run()).await.unwrap_err();
    let text = format!("{error:?}");
    assert!(text.contains("`Store::capabilities`"), "{text}");
    assert!(text.contains("`Store::replace_result`"), "{text}");
    assert!(!error.is_transient(), "{text}");

    // The refused call may leave a cleared marker, which doesn't put the key in doubt.
    assert_eq!(cx.other.doubt("k").await.unwrap(), None);
}

async fn retrying_an_in_doubt_key_with_a_different_fingerprint_is_rejected(_: &Context) {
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

/// The first call loses its lock, and only tries to delete its in-progress marker after a second
/// call has written a new one.
async fn a_late_cleanup_does_not_delete_the_in_progress_marker_of_a_newer_attempt(cx: &Context) {
    let first =
        Call::of(|work| charge(cx.locks.lock("k"), work.map(|_| Err(DECLINED)).boxed())).await;
    cx.expire("k").await;
    // Simulate the store losing the in-progress marker along with the lock.
    let mut lock = Lock::new("k%distlock.mark", "", TTL);
    lock.timeout = LONG;
    assert!(cx.other.store().forget(lock).await.unwrap());
    leave_in_doubt(cx.other.lock("k").wait(LONG)).await;
    first.finish().await.unwrap_err();
    assert_eq!(doubted(cx.locks.lock("k").wait(LONG)).await, "other");
}

/// If the `idempotent` duration is short, the in-progress marker has a longer expiry than the
/// result. A marker that was left behind would put the key in doubt once the result expires.
async fn key_is_not_in_doubt_after_a_short_lived_result_expires(cx: &Context) {
    let pay = |value| {
        cx.locks
            .lock("k")
            .idempotent(Duration::from_secs(1))
            .name("work")
            .at_most_once()
            .run(returns(value))
    };
    assert_eq!(pay(1).await.unwrap(), 1);
    until("the second run", async || pay(2).await.unwrap() == 2).await;
}

async fn consecutive_at_most_once_calls_under_one_outer_lock_are_tracked_separately(cx: &Context) {
    under(cx.locks.lock("k"), async {
        charge(cx.locks.lock("k"), fails(DECLINED))
            .await
            .unwrap_err();
        leave_in_doubt(cx.locks.lock("k")).await;
        assert_eq!(doubted(cx.locks.lock("k")).await, "ours");
    })
    .await;
}
