//! Tests that during a temporary store outage, functions don't run without their lock, locks don't
//! leak, and results aren't lost.

use harness::proxy::Trip;

use super::at_most_once::charge;
use super::fencing::token_of;
use super::idempotent::replay;
use super::*;

tests![
    acquire_and_release_return_store_errors_during_an_outage(Servers, Clock),
    a_disconnected_holder_stops_before_another_can_acquire_the_lock(Proxies, Clock),
    unresponsive_connections_are_all_replaced_together(Proxies, Clock),
    calls_succeed_after_an_idle_connection_is_reset(Servers, Clock),
    calls_fail_fast_while_the_store_is_down(Servers, Clock),
    a_lazy_manager_built_during_an_outage_works_once_the_store_is_back(Proxies),
    locks_and_fencing_tokens_survive_a_server_restart(Servers, Fencing),
    result_is_saved_after_the_outage(Servers, Results, Clock),
    result_is_saved_even_if_the_lock_expires_in_the_store(Proxies, Results),
    result_is_saved_even_if_the_outage_is_longer_than_the_ttl(Proxies, Results, Clock),
    a_process_that_pauses_for_too_long_loses_its_lock_but_saves_its_result(Results, Clock),
    release_and_shutdown_wait_until_the_result_is_saved(Results),
    result_is_saved_even_if_the_reply_from_the_store_is_lost(Results),
    result_is_saved_even_if_the_call_is_cancelled_while_saving_it(Results)
];

async fn acquire_and_release_return_store_errors_during_an_outage(cx: &Context) {
    // The repeat of an unanswered request may need a new connection, and waits for it like any call.
    let builder = cx.builder().command_timeout(SHORT_TTL / 16);
    let locks = cx.build(builder.connect_timeout(SHORT_TTL / 2)).await;
    for outage in Outage::ALL {
        let held = hold(locks.lock("held").wait(LONG)).await;
        cx.servers().begin(outage).await;
        let (acquired, released) = (
            locks.lock("k").wait(SHORT_TTL / 8).acquire(),
            held.release(),
        );
        let outcomes = tokio::join!(acquired, released);
        assert!(
            matches!(
                outcomes,
                (Err(LockError::Store { .. }), Err(LockError::Store { .. }))
            ),
            "{outage:?}: {outcomes:?}"
        );
        cx.servers().end(outage).await;
        drop(hold(cx.other.lock_all(["held", "k"]).wait(LONG)).await);
    }
}

async fn a_disconnected_holder_stops_before_another_can_acquire_the_lock(cx: &Context) {
    let call = Call::start(cx.locks.lock("k").ttl(SHORT_TTL)).await;
    let guard = hold(cx.locks.lock("guard").ttl(SHORT_TTL)).await;
    cx.servers().begin(Outage::Silence).await;
    cx.until_holders("guard", 0).await;
    assert!(!guard.lease().is_held(), "the lease outlasts its lock");
    assert_eq!(lost(call.ended().await), LostReason::Expired);
    cx.servers().end(Outage::Silence).await;
    drop(hold(cx.other.lock("k").wait(LONG)).await);
}

async fn unresponsive_connections_are_all_replaced_together(cx: &Context) {
    let locks = cx.impatient().await;
    // Retry, because on a slow machine new connections may time out too. Retrying can't hide a bug,
    // because a pool that replaced its connections one at a time would fail every attempt.
    until(
        "a call with fewer attempts than silent connections",
        async || {
            // Fill the connection pool, if the store has one.
            join_all((0..30).map(|key| under(locks.lock(key.to_string()).wait(LONG), yield_now())))
                .await;
            for proxy in cx.servers().proxies() {
                proxy.forget();
            }
            locks.lock("k").retry(7).acquire().await.is_ok()
        },
    )
    .await;
}

/// Simulates a process that wakes from suspension, and only discovers that its connection was reset
/// when it sends its next request.
async fn calls_succeed_after_an_idle_connection_is_reset(cx: &Context) {
    cx.other.shutdown(LONG).await;
    let calls = if cx.has(Capability::Results) { 8 } else { 5 };
    for call in 0..calls {
        // We don't know which server the client is connected to, so try each one.
        for (server, proxy) in cx.servers().proxies().into_iter().enumerate() {
            under(cx.locks.lock("before").wait(LONG), yield_now()).await;
            proxy.arm("", 0, Trip::Reset);
            let key = format!("{call}:{server}");
            // Also cover a ttl that hasn't been used yet, because on etcd the call's first request
            // is then a request to create a lease.
            let new_ttl = SHORT_TTL * (1 + u32::try_from(server).unwrap());
            match call {
                0 => under(cx.locks.lock(key), yield_now()).await,
                1 => under(cx.locks.lock(key).ttl(new_ttl), yield_now()).await,
                2 => under(cx.locks.lock(key).fencing_token(true), yield_now()).await,
                3 => drop(cx.locks.status(key).await.unwrap()),
                4 => drop(cx.locks.list(&key).into_vec().await.unwrap()),
                5 => assert_eq!(pay(cx.locks.lock(key), returns(1)).await.unwrap(), 1),
                6 => assert_eq!(charge(cx.locks.lock(key), returns(1)).await.unwrap(), 1),
                _ => assert!(!cx.locks.forget(key).await.unwrap()),
            }
            // Cancel the reset if it wasn't triggered. Otherwise the next call could hit two resets
            // in a row, and would then be allowed to fail.
            proxy.arm("", u32::MAX, Trip::Reset);
        }
    }
}

/// Waits until calls fail on their first poll, because the store is known to be down.
async fn until_down(locks: &LockManager) {
    let is_down = |error: LockError| error.is_transient() && error.to_string().contains("is down");
    until("the outage to be known", async || {
        locks
            .lock("k")
            .acquire()
            .now_or_never()
            .and_then(Result::err)
            .is_some_and(is_down)
    })
    .await;
}

async fn calls_fail_fast_while_the_store_is_down(cx: &Context) {
    let locks = cx.impatient().await;
    for outage in [Outage::Freeze, Outage::Refusal] {
        cx.servers().begin(outage).await;
        let waiting = waiter(locks.lock("k")).await;
        until_down(&locks).await;
        cx.servers().end(outage).await;
        drop(waiting.await.unwrap());
    }
}

async fn a_lazy_manager_built_during_an_outage_works_once_the_store_is_back(cx: &Context) {
    cx.servers().begin(Outage::Refusal).await;
    let locks = cx.builder().build_lazy().unwrap();
    let waiting = waiter(locks.lock("waits")).await;
    assert!(locks.ping().await.unwrap_err().is_transient());
    until_down(&locks).await;
    cx.servers().end(Outage::Refusal).await;
    waiting.await.unwrap().release().await.unwrap();
    until("readiness", async || locks.ping().await.is_ok()).await;
    locks.shutdown(LONG).await;
    assert!(matches!(locks.ping().await, Err(LockError::ShuttingDown)));
}

async fn locks_and_fencing_tokens_survive_a_server_restart(cx: &Context) {
    let (guard, before) = (
        hold(cx.locks.lock("held")).await,
        token_of(&cx.locks, &["k"]).await,
    );
    // A release returns once a quorum has applied it. Wait for the slower servers too, or their
    // snapshots would restore the lock.
    until("the release", async || {
        cx.entries().await.iter().all(|(key, _)| key != "k")
    })
    .await;
    cx.servers().restart().await;
    assert!(token_of(&cx.other, &["k"]).await > before);
    assert_eq!(refused(cx.other.lock("held").retry(3)).await, "ours");
    drop(guard);
}

async fn result_is_saved_after_the_outage(cx: &Context) {
    let locks = cx.impatient().await;
    for outage in Outage::ALL {
        let request = |locks: &LockManager| locks.lock(format!("{outage:?}")).wait(LONG);
        let call = Call::idempotent(request(&locks)).await;
        cx.servers().begin(outage).await;
        assert_eq!(call.finish().await.unwrap(), 7, "{outage:?}");
        cx.servers().end(outage).await;
        assert_eq!(replay(request(&cx.other)).await.unwrap(), 7, "{outage:?}");
    }
    until("the releases", async || {
        cx.entries()
            .await
            .iter()
            .all(|(_, entry)| *entry == Entry::Result)
    })
    .await;
    cx.servers().restart().await;
    assert_eq!(
        replay(cx.other.lock("Refusal").wait(LONG)).await.unwrap(),
        7
    );
}

/// Simulates a customer who taps "pay" twice during an outage that lasts longer than the lease.
async fn result_is_saved_even_if_the_lock_expires_in_the_store(cx: &Context) {
    let first = Call::idempotent(cx.locks.lock("k").wait(LONG)).await;
    let second = start(replay(cx.locks.lock("k").wait(LONG))).await;
    cx.servers().begin(Outage::Refusal).await;
    assert_eq!(first.finish().await.unwrap(), 7);
    cx.expire("k").await;
    assert_eq!(second.await.unwrap().unwrap(), 7);
    assert_eq!(cx.entries().await, []);
    cx.servers().end(Outage::Refusal).await;
    cx.until_saved("k").await;
    assert_eq!(replay(cx.other.lock("k").wait(LONG)).await.unwrap(), 7);
}

/// The outage lasts so long that the leases expire both in the store and on the holder's own clock.
async fn result_is_saved_even_if_the_outage_is_longer_than_the_ttl(cx: &Context) {
    let locks = cx.impatient().await;
    let lock = |key| locks.lock(key).ttl(SHORT_TTL).wait(LONG);
    let plain = Call::idempotent(lock("plain")).await;
    let nested = Call::of(|work| lock("nested").run(pay(locks.lock("nested"), work)).boxed()).await;
    cx.servers().begin(Outage::Silence).await;
    assert_eq!(plain.finish().await.unwrap(), 7);
    assert_eq!(nested.finish().await.unwrap(), 7);
    until("the locks to expire", async || {
        cx.entries().await.is_empty()
    })
    .await;
    cx.servers().end(Outage::Silence).await;
    for key in ["plain", "nested"] {
        cx.until_saved(key).await;
        assert_eq!(replay(cx.other.lock(key).wait(LONG)).await.unwrap(), 7);
    }
}

/// Simulates a paused process by making its release fail only after the lease has expired. The call
/// must report the lost lock, because another process may have repeated the work by then.
async fn a_process_that_pauses_for_too_long_loses_its_lock_but_saves_its_result(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let call = Call::idempotent(locks.lock("k").ttl(SHORT_TTL)).await;
    spy.inject(Fault::HoldRequests);
    call.body.finish();
    until("the release", async || spy.requests().contains(&"release")).await;
    cx.until_holders("k", 0).await;
    spy.inject(Fault::DropRequests);
    assert_eq!(lost(call.ended().await), LostReason::Expired);
    spy.heal();
    cx.until_saved("k").await;
    assert_eq!(replay(cx.other.lock("k")).await.unwrap(), 7);
}

async fn release_and_shutdown_wait_until_the_result_is_saved(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let call = Call::idempotent(locks.lock("k")).await;
    let expiring = Call::of(|work| {
        locks
            .lock("expiring")
            .idempotent(Duration::from_secs(1))
            .name("work")
            .run(work)
            .boxed()
    })
    .await;
    spy.inject(Fault::DropRequests);
    assert_eq!(
        [
            call.finish().await.unwrap(),
            expiring.finish().await.unwrap()
        ],
        [7, 7]
    );
    let mut shutdown = locks.shutdown(LONG).boxed();
    // Check that the shutdown keeps waiting. This sleep is longer than the one-second lifetime of
    // the `expiring` result, and longer than the two seconds that a shutdown waits for a release
    // with no result to save.
    poll_until(&mut shutdown, sleep(Duration::from_millis(2_500))).await;
    assert!(replay(cx.other.lock("k")).await.unwrap_err().is_busy());
    spy.heal();
    shutdown.await;
    assert_eq!(replay(cx.other.lock("k")).await.unwrap(), 7);
    cx.until_holders("expiring", 0).await;
}

async fn result_is_saved_even_if_the_reply_from_the_store_is_lost(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let call = Call::idempotent(locks.lock("k")).await;
    spy.inject(Fault::DropNextAnswer);
    assert_eq!(call.finish().await.unwrap(), 7);
    assert_eq!(replay(locks.lock("k")).await.unwrap(), 7);
}

async fn result_is_saved_even_if_the_call_is_cancelled_while_saving_it(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let cancel = async |key, fault| {
        let (done, is_done) = oneshot::channel();
        let work = async {
            spy.inject(fault);
            done.send(()).unwrap();
            Ok(7)
        };
        poll_until(pay(locks.lock(key), work.boxed()), is_done).await;
        spy.heal();
    };
    cancel("plain", Fault::HoldRequests).await;
    under(locks.lock("nested"), cancel("nested", Fault::DropRequests)).await;
    for key in ["plain", "nested"] {
        assert_eq!(replay(cx.other.lock(key).wait(LONG)).await.unwrap(), 7);
    }
}
