//! Tests that no lock or result is lost when existing connections stop responding while new ones
//! work. This happens when a firewall drops its connection state, although the store is healthy.

use harness::proxy::Way;

use super::idempotent::replay;
use super::*;

tests![
    renewal_recovers_from_a_dead_connection(Proxies, Clock),
    renewals_recover_from_a_pool_of_dead_connections(Proxies, Clock),
    result_is_saved_even_if_all_pooled_connections_are_dead(Proxies, Results, Clock),
    release_recovers_from_dead_connections(Proxies, Clock)
];

/// A ttl that leaves enough time to detect the dead connection and reconnect, even on a slow
/// machine.
const RENEWED_TTL: Duration = Duration::from_secs(12);

/// The reply delay to pass to `fill_pool`. It is long enough for requests to overlap, but shorter
/// than the command timeout that `Context::impatient` sets.
const SHORT_DELAY: Duration = Duration::from_millis(120);

async fn renewal_recovers_from_a_dead_connection(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let guard = hold(locks.lock("k").ttl(RENEWED_TTL)).await;

    // Hold the renewal in the spy, so that it is the first request sent on a dead connection.
    spy.inject(Fault::HoldRequestsTo("renew"));
    until("a renewal", async || spy.requests().contains(&"renew")).await;
    silence_connections(cx);
    spy.heal();

    assert_is_renewed(guard.lease()).await;
}

/// Recovering is harder with a pool than with a single connection, because each retry could pick
/// another dead connection, and the unanswered requests could exhaust the pool.
async fn renewals_recover_from_a_pool_of_dead_connections(cx: &Context) {
    fill_pool(cx, &cx.locks, Duration::from_millis(200)).await;
    let lock = |key: u32| hold(cx.locks.lock(key.to_string()).ttl(RENEWED_TTL));
    let guards = join_all((0..20).map(lock)).await;

    silence_connections(cx);

    join_all(guards.iter().map(|guard| assert_is_renewed(guard.lease()))).await;
}

async fn result_is_saved_even_if_all_pooled_connections_are_dead(cx: &Context) {
    let locks = cx.impatient().await;
    fill_pool(cx, &locks, SHORT_DELAY).await;
    let call = Call::idempotent(locks.lock("k").wait(LONG)).await;

    silence_connections(cx);

    assert_eq!(call.finish().await.unwrap(), 7);
    cx.until_saved("k").await;
    let successor = cx.manager().await;
    assert_eq!(replay(successor.lock("k").wait(LONG)).await.unwrap(), 7);
}

async fn release_recovers_from_dead_connections(cx: &Context) {
    let locks = cx.impatient().await;
    fill_pool(cx, &locks, SHORT_DELAY).await;
    let call = Call::start(locks.lock("k").wait(LONG)).await;

    silence_connections(cx);

    assert_eq!(call.finish().await.unwrap(), 7);
    cx.until_holders("k", 0).await;
}

fn silence_connections(cx: &Context) {
    for proxy in cx.servers().proxies() {
        proxy.forget();
    }
}

/// Makes overlapping calls on a slow link, so that a store with a pool opens several connections.
async fn fill_pool(cx: &Context, locks: &LockManager, delay: Duration) {
    let proxies = cx.servers().proxies();
    for proxy in &proxies {
        proxy.delay(Way::Replies, delay);
    }

    let call = async |number: u32| {
        // Stagger the calls, because calls that start together would share one batch.
        sleep(number * delay / 4).await;
        under(locks.lock(format!("fill:{number}")).wait(LONG), yield_now()).await;
    };
    join_all((0..30).map(call)).await;

    for proxy in &proxies {
        proxy.pass();
    }
}

/// Asserts that a renewal extends the lease.
async fn assert_is_renewed(lease: &Lease) {
    let end = || Instant::now() + lease.remaining();
    let later = end() + RENEWED_TTL / 12;

    until("the renewal", async || end() > later || !lease.is_held()).await;
    assert!(lease.is_held(), "the lock of a healthy store is lost");
}
