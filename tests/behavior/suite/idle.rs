//! Tests that a lock manager with no locks, waiters or jobs sends no traffic, so that its server
//! can go to sleep.

use super::*;

tests![an_idle_manager_sends_nothing_until_its_next_call(Proxies)];

/// How long the connections must stay silent. This is longer than any polling interval or reconnect
/// backoff.
const SILENCE: Duration = Duration::from_secs(6);

async fn an_idle_manager_sends_nothing_until_its_next_call(cx: &Context) {
    hand_over(cx).await;
    if cx.has(Capability::Results) {
        pay(cx.locks.lock("paid"), returns(1)).await.unwrap();
    }

    // Skip the stores that are never silent: ZooKeeper sessions need heartbeats, and sentinels keep
    // polling their servers.
    let url = cx.url();
    if url.starts_with("zookeeper") || url.contains("sentinel") {
        return;
    }

    // This check may take two attempts, because a subscription for lock notifications stays open
    // for a few seconds after its last waiter has left.
    until("closed connections to stay closed", async || {
        let before = until_silent(cx).await;
        for proxy in cx.servers().proxies() {
            proxy.reset();
        }
        // Use a fixed sleep, because we're checking that nothing happens.
        sleep(SILENCE).await;
        activity(cx) == before
    })
    .await;

    under(cx.locks.lock("next"), yield_now()).await;
    hand_over(cx).await;
}

/// Makes `cx.locks` wait for a lock that `cx.other` holds, then lets it acquire and release the
/// lock.
async fn hand_over(cx: &Context) {
    let holder = hold(cx.other.lock("k")).await;
    let next = waiter(cx.locks.lock("k")).await;
    if cx.has(Capability::Queue) {
        cx.until_waiters("k", 1).await;
    }
    holder.release().await.unwrap();
    next.await.unwrap().release().await.unwrap();
}

/// Waits until the [`activity`] has stayed the same for [`SILENCE`], and returns it.
async fn until_silent(cx: &Context) -> u64 {
    let (mut last, mut changed) = (activity(cx), Instant::now());
    until("the lock managers to fall silent", async || {
        let now = activity(cx);
        if now != last {
            (last, changed) = (now, Instant::now());
        }
        changed.elapsed() > SILENCE
    })
    .await;
    last
}

/// Returns the total number of requests and connections that the proxies have seen so far.
fn activity(cx: &Context) -> u64 {
    let proxies = cx.servers().proxies().into_iter();
    proxies
        .map(|proxy| proxy.traffic().requests + proxy.connections())
        .sum()
}
