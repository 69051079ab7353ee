//! Tests that a function's result isn't lost once the function has finished.

use distlock::__private::lock_token;
use distlock::store::{Lock, Save};
use harness::proxy::Way;

use super::idempotent::replay;
use super::*;

tests![
    result_is_saved_even_if_the_runtime_is_blocked(Results, Clock),
    a_call_does_not_report_its_lock_as_lost_if_the_watchdog_released_it_first(Results),
    result_is_saved_after_the_lock_is_lost(Results),
    result_is_saved_after_the_function_has_outlasted_its_lease(Results, Clock),
    late_result_is_discarded_if_another_call_holds_the_lock(Results),
    delayed_save_does_not_overwrite_the_result_of_a_later_nested_call(Results),
    result_is_saved_over_a_slow_link(Results, Proxies, Clock)
];

/// The runtime is blocked after the function returns, but before the release is sent.
async fn result_is_saved_even_if_the_runtime_is_blocked(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let first = Call::idempotent(locks.lock("k").ttl(SHORT_TTL)).await;
    let rival = replay(cx.other.lock("k").wait(LONG));
    let rival = std::thread::spawn(|| tokio::runtime::Runtime::new().unwrap().block_on(rival));
    spy.inject(Fault::HoldRequests);
    first.body.finish();
    until("the release", async || spy.requests().contains(&"release")).await;
    spy.heal();
    // This blocks the only thread of the test's runtime for longer than the lease.
    std::thread::sleep(SHORT_TTL * 3 / 2);
    assert_eq!(first.ended().await.unwrap(), 7);
    assert_eq!(
        tokio::task::spawn_blocking(|| rival.join())
            .await
            .unwrap()
            .unwrap()
            .unwrap(),
        7
    );
}

/// The call's release is delayed, so the watchdog saves the result and frees the lock instead. The
/// test then deletes the result, as if it had expired, before the delayed release completes.
async fn a_call_does_not_report_its_lock_as_lost_if_the_watchdog_released_it_first(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let mut call = pay(locks.lock("k").ttl(GATE_TTL), returns(7));
    spy.inject(Fault::HoldRequestsTo("release"));
    let is_releasing = async || spy.requests().contains(&"release");
    poll_until(&mut call, until("the release", is_releasing)).await;
    // The call isn't polled now, so only the watchdog's requests reach the store.
    spy.heal();
    spy.until_released("k").await;
    assert!(cx.other.forget("k").await.unwrap());
    assert_eq!(call.await.unwrap(), 7);
}

async fn result_is_saved_after_the_lock_is_lost(cx: &Context) {
    let unnoticed = Call::idempotent(cx.locks.lock("unnoticed")).await;
    cx.expire("unnoticed").await;
    assert_eq!(lost(unnoticed.finish().await), LostReason::Gone);
    assert_eq!(replay(cx.other.lock("unnoticed")).await.unwrap(), 7);
}

async fn result_is_saved_after_the_function_has_outlasted_its_lease(cx: &Context) {
    let outlasts_its_lease = async {
        Lease::current().unwrap().lost().await;
        Ok(8)
    };
    let request = cx
        .locks
        .lock("noticed")
        .ttl(SHORT_TTL)
        .watchdog(false)
        .on_lost(OnLost::Finish);
    assert_eq!(pay(request, outlasts_its_lease.boxed()).await.unwrap(), 8);
    cx.until_saved("noticed").await;
    assert_eq!(replay(cx.other.lock("noticed")).await.unwrap(), 8);
}

async fn late_result_is_discarded_if_another_call_holds_the_lock(cx: &Context) {
    let first = Call::idempotent(cx.locks.lock("k")).await;
    cx.expire("k").await;
    let rival =
        Call::of(|work| pay(cx.other.lock("k").wait(LONG), work.map(|_| Ok(8)).boxed())).await;
    lost(first.finish().await);
    assert_eq!(rival.finish().await.unwrap(), 8);
    assert_eq!(replay(cx.locks.lock("k")).await.unwrap(), 8);
}

/// A nested call saves its result with a renewal of the outer call's lock. The test sends a second
/// copy of that renewal after another nested call has saved a result with the same token.
async fn delayed_save_does_not_overwrite_the_result_of_a_later_nested_call(cx: &Context) {
    // On these stores, a save compares the version of the holder's entry, which the later save has
    // changed. A call to `Store::renew` would send a new request rather than a delayed copy.
    let url = cx.fixture.address(&cx.namespace).unwrap_or_default().0;
    if ["etcd", "zookeeper", "kubernetes"]
        .iter()
        .any(|scheme| url.starts_with(scheme))
    {
        return;
    }

    let store = cx.locks.store();
    under(cx.locks.lock("k").ttl(TTL), async {
        let lease = Lease::current().unwrap();
        let mut lock = Lock::new("k", lock_token(&lease), TTL);
        (lock.owner, lock.timeout) = ("ours", LONG);

        pay(cx.locks.lock("k"), returns(1)).await.unwrap();
        let first = store.result(lock).await.unwrap().unwrap();
        assert!(cx.other.forget("k").await.unwrap());
        assert_eq!(pay(cx.locks.lock("k"), returns(2)).await.unwrap(), 2);

        lock.save = Some(Save {
            result: &first,
            keep: TTL,
            late: true,
        });

        // Poll the request only once, because nobody acts on the reply to a delayed request.
        let locks = [lock];
        let mut late = store.renew(&locks, &|_, _| ());
        let _ = (&mut late).now_or_never();
        let saved = store.result(locks[0]).await.unwrap().unwrap();
        assert_ne!(saved, first, "the newer result was overwritten");
    })
    .await;
    assert_eq!(replay(cx.other.lock("k")).await.unwrap(), 2);
}

/// On a slow link, saving a result can take several round trips and time out, even though renewals
/// still succeed.
async fn result_is_saved_over_a_slow_link(cx: &Context) {
    // Use a shorter delay on MySQL, where a renewal takes several round trips and has to wait for
    // the save. This limitation is documented in `docs/guarantees.md`.
    let is_mysql = cx
        .fixture
        .address(&cx.namespace)
        .is_some_and(|(url, _)| url.starts_with("mysql"));
    let delay = if is_mysql {
        SHORT_TTL / 50
    } else {
        SHORT_TTL * 3 / 25
    };
    let first = Call::idempotent(cx.locks.lock("k").ttl(SHORT_TTL)).await;
    let rival = start(replay(cx.other.lock("k").wait(LONG))).await;
    cx.until_waiters("k", usize::from(cx.has(Capability::Queue)))
        .await;
    for proxy in cx.servers().proxies() {
        proxy.delay(Way::Requests, delay);
        proxy.delay(Way::Replies, delay);
    }
    assert_eq!(first.finish().await.unwrap(), 7);
    assert_eq!(rival.await.unwrap().unwrap(), 7);
    for proxy in cx.servers().proxies() {
        proxy.pass();
    }
}
