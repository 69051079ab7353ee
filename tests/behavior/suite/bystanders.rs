//! Tests that a stalled, large, blocked or slow call doesn't make other calls lose their locks, and
//! doesn't leave anything behind in the store.

use std::future::poll_fn;
use std::sync::mpsc;
use std::task::Poll;

use distlock::LockGuard;
use futures_util::StreamExt;
use futures_util::future::FusedFuture;
use futures_util::stream::FuturesUnordered;
use harness::proxy::{Proxy, Way};
use tokio::time::timeout;

use super::*;

tests![
    stalled_calls_do_not_leak_locks(Clock),
    blocked_runtime_does_not_leak_a_lock(Results, Clock),
    large_results_on_a_slow_link_do_not_block_other_calls(Servers, Results, Clock),
    many_distinct_ttls_do_not_affect_other_locks(Servers, Results, Clock),
    requests_that_hang_on_one_key_do_not_affect_other_locks(Proxies, Clock),
    slow_store_is_not_treated_as_down(Proxies, Clock),
    calls_that_give_up_on_a_slow_store_do_not_make_other_calls_fail(Proxies, Clock)
];

const BYSTANDER_TTL: Duration = Duration::from_secs(5);

const SECOND: Duration = Duration::from_secs(1);

/// Runs `trouble` while `cx.locks` and `cx.other` each hold an unrelated lock, and panics if either
/// lock is lost. The locks are held for at least one ttl.
async fn beside(cx: &Context, trouble: impl Future<Output = ()>) {
    let ours = hold(cx.locks.lock("ours").ttl(BYSTANDER_TTL)).await;
    let theirs = hold(cx.other.lock("theirs").ttl(BYSTANDER_TTL)).await;
    // Wait for a full ttl, so that the locks survive only if they are renewed.
    tokio::join!(trouble.boxed_local(), sleep(BYSTANDER_TTL));
    for guard in [ours, theirs] {
        guard.release().await.unwrap();
    }
}

async fn plain_call(locks: &LockManager) {
    under(locks.lock("plain"), yield_now()).await;
}

/// Makes an idempotent call that returns `letter` repeated 500,000 times. Later calls for the same
/// key ignore `letter`, because they return the saved result.
async fn long_call(locks: &LockManager, key: usize, letter: &str) -> Result<String, LockError> {
    let work = async { Ok::<_, LockError>(letter.repeat(500_000)) };
    locks
        .lock(key.to_string())
        .idempotent(TTL)
        .name("work")
        .run(work)
        .boxed()
        .await
}

/// Each call is polled a few times and then stalls for longer than its ttl. After that, it either
/// runs to completion, or is polled once more and stalls forever.
async fn stalled_calls_do_not_leak_locks(cx: &Context) {
    let unconnected = cx.builder().build_lazy().unwrap();
    // On the memory store, make one call first to start the watchdog. Otherwise, the stalled call
    // would spend its first poll waiting for the watchdog. The memory store replies immediately, so
    // the call's last poll would then acquire the lock and start the function. A running function
    // is supposed to keep its lock, but the test would report that as a leak.
    if cx.fixture.address("").is_none() {
        plain_call(&unconnected).await;
    }
    let stall = async |(locks, name, polls, ends): (&LockManager, &str, usize, bool)| {
        let key = format!("{name}-{polls}-{ends}");
        let request = locks.lock(&key).ttl(SECOND);
        let call = if cx.has(Capability::Results) {
            pay(request, returns(7))
        } else {
            request.run(returns(7)).boxed()
        };
        let mut call = call.map(drop).fuse();
        for _ in 0..polls {
            let _ = poll_fn(|waker| Poll::Ready(call.poll_unpin(waker))).await;
            // Give the reply time to arrive.
            sleep(SECOND / 20).await;
        }
        // Stall for longer than the ttl.
        sleep(2 * SECOND).await;
        if ends && !call.is_terminated() {
            (&mut call).await;
        }
        (&mut call).now_or_never();
        // Give the last request time to arrive.
        sleep(SECOND / 2).await;
        until(&format!("`{key}` to be free"), async || {
            !cx.other.status(&key).await.unwrap().is_held()
        })
        .await;
    };
    let calls = [(&cx.locks, "connected"), (&unconnected, "unconnected")]
        .into_iter()
        .flat_map(|(locks, name)| {
            [(1, true), (1, false), (2, true), (2, false)]
                .map(|(polls, ends)| (locks, name, polls, ends))
        });
    beside(cx, join_all(calls.map(stall)).map(drop)).await;
    unconnected.shutdown(LONG).await;
}

/// Blocks a runtime while it is fetching large saved results and acquiring a new key. The results
/// don't fit in the socket buffers, and the request for the new key may be in the same batch.
async fn blocked_runtime_does_not_leak_a_lock(cx: &Context) {
    let (is_blocked, blocked) = oneshot::channel();
    let (unblock, unblocked) = mpsc::channel::<()>();
    let locks = cx.locks.clone();
    let thread = std::thread::spawn(move || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(async {
                let calls = || join_all((0..16).map(|key| long_call(&locks, key, "a")));
                for result in calls().await {
                    result.unwrap();
                }
                let new_key = locks.lock("new").ttl(SECOND).watchdog(false).acquire();
                // Poll the calls briefly, so that they send their requests. If a slow machine
                // doesn't send them in time, the test is just less strict. Ignore the outcomes,
                // because a call may already finish here. On Kubernetes, such a call fails because
                // its result was too large to save.
                let mut calls = Box::pin(futures_util::future::join(calls(), new_key));
                let _ = timeout(Duration::from_millis(2), &mut calls).await;
                is_blocked.send(()).unwrap();
                unblocked.recv().unwrap_err();
            });
    });
    blocked.await.unwrap();
    beside(
        cx,
        under(cx.other.lock("new").wait(LONG), plain_call(&cx.other)),
    )
    .await;
    drop(unblock);
    tokio::task::spawn_blocking(|| thread.join().unwrap())
        .await
        .unwrap();
}

/// The link is so slow that saving all the results takes longer than a ttl, and so does fetching
/// them again.
async fn large_results_on_a_slow_link_do_not_block_other_calls(cx: &Context) {
    const CALLS: usize = 40;
    // Kubernetes doesn't support large results.
    if cx.locks.store().capabilities("").longest_result() <= 8 << 10 {
        return;
    }
    let proxies = cx.servers().proxies();
    for (way, letter) in [(Way::Requests, "a"), (Way::Replies, "b")] {
        // Give each Redis Cluster node a third of the bandwidth, because a cluster spreads the keys
        // over its nodes, while other stores use one server at a time.
        let is_sharded = cx
            .fixture
            .address("")
            .is_some_and(|(url, _)| url.starts_with("redis-cluster"));
        for proxy in &proxies {
            proxy.throttle(way, if is_sharded { 1_000_000 } else { 3_000_000 });
        }
        let ended = Cell::new(0);
        let long_calls = async {
            let call = |key| long_call(&cx.locks, key, letter);
            let mut calls: FuturesUnordered<_> = (0..CALLS).map(call).collect();
            while let Some(result) = calls.next().await {
                assert!(result.unwrap().starts_with('a'));
                ended.set(ended.get() + 1);
                // Yield, so that parsing the results doesn't starve `other_call`. On a slow
                // machine, results arrive faster than this loop can parse them, and that delay
                // shouldn't be blamed on distlock. The trade-off is that the test is less strict on
                // such machines.
                yield_now().await;
            }
        };
        let other_call = async {
            until("the first result", async || ended.get() > 0).await;
            plain_call(&cx.locks).await;
            assert!(
                ended.get() < CALLS - 4,
                "{way:?}: a plain call has waited for {} results",
                ended.get()
            );
        };
        beside(cx, async {
            tokio::join!(long_calls, other_call);
        })
        .await;
    }
}

async fn many_distinct_ttls_do_not_affect_other_locks(cx: &Context) {
    for proxy in cx.servers().proxies() {
        proxy.delay(Way::Replies, Duration::from_millis(20));
    }
    let call = |number: u32| {
        let request = cx.locks.lock(number.to_string()).ttl(TTL + number * SECOND);
        request
            .idempotent((86_400 + 3_600 * number) * SECOND)
            .name("work")
            .run(returns(number))
            .boxed()
    };
    let calls = async {
        let (outcomes, ()) = tokio::join!(join_all((0..200).map(call)), plain_call(&cx.locks));
        assert!(outcomes.into_iter().map(Result::unwrap).eq(0..200));
    };
    beside(cx, calls).await;
}

/// The server blocks all requests for one key. Three callers keep trying to acquire that key: one
/// requests only that key, one also requests an unrelated key, and one is repeatedly cancelled by a
/// timeout.
async fn requests_that_hang_on_one_key_do_not_affect_other_locks(cx: &Context) {
    let holder = hold(cx.other.lock("z")).await;
    let blocker = cx.servers().block(&cx.namespace, "z").await;
    let impatient = cx.impatient().await;
    let ask = async |locks: &LockManager, keys: &[&str], time| {
        loop {
            assert!(!matches!(
                timeout(time, locks.lock_all(keys.iter().copied()).acquire()).await,
                Ok(Ok(_))
            ));
            // Pause between attempts to limit the load.
            sleep(SECOND / 20).await;
        }
    };
    let asking = async {
        tokio::join!(
            ask(&impatient, &["z"], LONG),
            ask(&impatient, &["theirs", "z"], LONG),
            ask(&cx.locks, &["ours", "z"], SECOND / 4),
        )
    };
    let bystander = async {
        // Wait long enough for several timeouts, because each timeout could leak a connection.
        sleep(BYSTANDER_TTL).await;
        plain_call(&cx.locks).await;
    };
    beside(cx, poll_until(asking, bystander)).await;
    let limit = 3 * 5 * cx.servers().proxies().len();
    let is_within_limit = async || cx.servers().connections().await <= limit;
    until(
        "at most 5 connections of each lock manager to each server",
        is_within_limit,
    )
    .await;
    drop(blocker);
    holder.release().await.unwrap();
}

/// Delays each reply by 1.2 s. Renewals must still succeed, even with a short command timeout and
/// while other calls time out.
async fn slow_store_is_not_treated_as_down(cx: &Context) {
    const LEADER_TTL: Duration = Duration::from_secs(15);
    let (url, prefix) = cx.fixture.address(&cx.namespace).unwrap();
    let defaults = || {
        prefix.iter().fold(
            LockManager::builder().url(&url),
            distlock::LockManagerBuilder::prefix,
        )
    };
    let connect = async || loop {
        // Retry, because a slow machine adds to the delay and can make connecting time out.
        if let Ok(locks) = defaults().build().await {
            return locks;
        }
    };
    let lead =
        async |locks: &LockManager, key| hold(locks.lock(key).ttl(LEADER_TTL).wait(LONG)).await;
    let locks = connect().await;
    let impatient = cx.impatient().await;
    let mut leaders: Vec<LockGuard> = vec![lead(&impatient, "impatient".to_owned()).await];
    for key in 0..15 {
        leaders.push(lead(&locks, key.to_string()).await);
        // Stagger the locks, so that each is renewed at a different time.
        sleep(SECOND / 3).await;
    }
    for proxy in cx.servers().proxies() {
        proxy.delay(Way::Replies, Duration::from_millis(1_200));
    }
    let call = async |locks: &LockManager| {
        let key = || uuid::Uuid::new_v4().to_string();
        until("a call", async || {
            locks
                .lock(key())
                .ttl(LEADER_TTL)
                .run(returns(7))
                .await
                .is_ok()
        })
        .await;
    };
    let new_process = async {
        let locks = connect().await;
        call(&locks).await;
        locks
    };
    let timing_out = async {
        for _ in 0..4 {
            drop(impatient.lock("short").ttl(SECOND).acquire().await);
            // Spread the calls over a full ttl.
            sleep(LEADER_TTL / 4).await;
        }
    };
    let ((), new_process, ()) = tokio::join!(call(&locks), new_process, timing_out);
    cx.servers().proxies().iter().for_each(|proxy| proxy.pass());
    for leader in leaders {
        leader.lease().ensure_held().unwrap();
    }
    tokio::join!(locks.shutdown(LONG), new_process.shutdown(LONG));
}

/// Delays each reply by 0.9 s. Some calls give up before their reply arrives, because their `wait`,
/// their ttl or an outer timeout runs out.
async fn calls_that_give_up_on_a_slow_store_do_not_make_other_calls_fail(cx: &Context) {
    const ROUNDS: u32 = 30;
    const CALLS_PER_ROUND: u32 = 4;
    let (locks, spy) = cx.spied().await;
    let proxies = cx.servers().proxies();
    let closed_connections = || -> u64 {
        let closed = |proxy: &&Proxy| proxy.connections() - proxy.open_connections() as u64;
        proxies.iter().map(closed).sum()
    };

    plain_call(&locks).await;
    let (closed_before, requests_before) = (closed_connections(), spy.request_count());
    for proxy in &proxies {
        proxy.delay(Way::Replies, Duration::from_millis(900));
    }

    let locks = &locks;
    let round = async |number: u32| {
        // Spread the groups of calls over ten seconds.
        sleep(number * SECOND / 3).await;
        let lock = |name: &str| locks.lock(format!("{name}-{number}"));
        let (ordinary, ..) = tokio::join!(
            lock("ordinary").run(returns(7)).boxed(),
            lock("waits").wait(SECOND / 2).run(returns(7)).boxed(),
            lock("short").ttl(SECOND).run(returns(7)).boxed(),
            timeout(SECOND / 4, lock("dropped").run(returns(7)).boxed()),
        );
        ordinary.err()
    };
    let errors = join_all((0..ROUNDS).map(round)).await;
    until("the releases on the slow store", async || {
        cx.entries().await.is_empty()
    })
    .await;

    let failures: Vec<_> = errors.into_iter().flatten().collect();
    let closed = closed_connections().saturating_sub(closed_before);
    let requests = spy.request_count() - requests_before;
    assert!(failures.is_empty(), "{failures:?}");
    assert!(closed <= 2, "{closed} connections were closed");

    // Allow more requests on Redlock, which we detect as the only store without `Results`. A
    // Redlock release returns as soon as a quorum has replied, and is then repeated for the
    // remaining servers.
    let per_call = if cx.has(Capability::Results) { 4 } else { 8 };
    let max_requests = (per_call * CALLS_PER_ROUND * ROUNDS) as usize;
    assert!(requests <= max_requests, "{requests} requests");

    for proxy in proxies {
        proxy.pass();
    }
}
