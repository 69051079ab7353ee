//! The open connections go silent while new ones work, as when a firewall forgets them. The store is
//! healthy, so no lock and no result is lost.

use harness::proxy::Way;

use super::idempotent::replay;
use super::*;

tests![
    before_a_renewal(Proxies),
    before_the_renewals_of_a_busy_process(Proxies),
    before_a_save(Proxies, Results),
    before_a_release(Proxies)
];

/// Leaves time to notice the silence and to reconnect, also on a slow machine.
const RENEWED_TTL: Duration = Duration::from_secs(12);

/// Long enough for batches to overlap, and short enough for an impatient lock manager.
const SHORT_DELAY: Duration = Duration::from_millis(120);

async fn before_a_renewal(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let guard = hold(locks.lock("k").ttl(RENEWED_TTL)).await;

    // The renewal waits in the spy, so that it is the first request on a silent connection.
    spy.inject(Fault::HoldRequestsTo("renew"));
    until("a renewal", async || spy.requests().contains(&"renew")).await;
    silence_connections(cx);
    spy.heal();

    assert_is_renewed(guard.lease()).await;
}

/// Each retry could take another silent connection, and the silent requests could fill the pool.
async fn before_the_renewals_of_a_busy_process(cx: &Context) {
    fill_pool(cx, &cx.locks, Duration::from_millis(200)).await;
    let lock = |key: u32| hold(cx.locks.lock(key.to_string()).ttl(RENEWED_TTL));
    let guards = join_all((0..20).map(lock)).await;

    silence_connections(cx);

    join_all(guards.iter().map(|guard| assert_is_renewed(guard.lease()))).await;
}

async fn before_a_save(cx: &Context) {
    let locks = cx.impatient().await;
    fill_pool(cx, &locks, SHORT_DELAY).await;
    let call = Call::idempotent(locks.lock("k").wait(LONG)).await;

    silence_connections(cx);

    assert_eq!(call.finish().await.unwrap(), 7);
    cx.until_saved("k").await;
    let successor = cx.manager().await;
    assert_eq!(replay(successor.lock("k").wait(LONG)).await.unwrap(), 7);
}

async fn before_a_release(cx: &Context) {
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
        // Calls that began together would share one batch.
        sleep(number * delay / 4).await;
        under(locks.lock(format!("fill:{number}")).wait(LONG), yield_now()).await;
    };
    join_all((0..30).map(call)).await;

    for proxy in &proxies {
        proxy.pass();
    }
}

/// Waits until a renewal has moved the end of the lease.
async fn assert_is_renewed(lease: &Lease) {
    let end = || Instant::now() + lease.remaining();
    let later = end() + RENEWED_TTL / 12;

    until("the renewal", async || end() > later || !lease.is_held()).await;
    assert!(lease.is_held(), "the lock of a healthy store is lost");
}
