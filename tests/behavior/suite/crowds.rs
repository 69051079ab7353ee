//! Tests a process that is waiting for many keys at the same time, which makes it batch its
//! waiters' heartbeats.

use super::idempotent::replay;
use super::*;
use crate::spy::Spy;

tests![
    idle_waiters_stop_polling_but_still_notice_when_the_lock_becomes_free(
        Servers, Queue, Shared, Results
    )
];

/// Waits until no waiter has polled the store for `millis`. If `key` is set, only waiters for that
/// key are considered.
async fn until_idle(spy: &Spy, key: Option<&str>, millis: u64) {
    let (mut asks, mut since) = (0, Instant::now());
    until("the waiters to be idle", async || {
        if std::mem::replace(&mut asks, spy.asks(key)) != asks {
            since = Instant::now();
        }
        since.elapsed() > Duration::from_millis(millis)
    })
    .await;
}

async fn idle_waiters_stop_polling_but_still_notice_when_the_lock_becomes_free(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let (mut holders, mut waiters) = (Vec::new(), Vec::new());
    let modes = [
        (Read, Write),
        (Plain, Plain),
        (Write, Read),
        (Permits(1), Permits(1)),
    ];
    for (key, (held, wanted)) in modes.repeat(7).into_iter().enumerate() {
        holders.push(hold(held.of(cx.other.lock(key.to_string()))).await);
        waiters.push(waiter(wanted.of(locks.lock(key.to_string()))).await);
    }
    let outer = Body::default();
    let nested = outer
        .returns(1)
        .then(|_| pay(cx.other.lock("paid"), returns(7)))
        .then(|_| pending::<Outcome>());
    poll_until(cx.other.lock("paid").run(nested), async {
        outer.started().await;
        let retry = start(replay(locks.lock("paid").wait(LONG))).await;
        cx.until_waiters("paid", 1).await;
        until_idle(&spy, None, 1_500).await;
        outer.finish();
        assert_eq!(retry.await.unwrap().unwrap(), 7);
    })
    .await;
    let keeps_readers_out = async || {
        // On Redis and PostgreSQL, a queue entry expires unless it receives heartbeats. Stay idle
        // long enough for that to happen if the heartbeats had stopped.
        until_idle(&spy, Some("0"), 5_500).await;
        Read.of(cx.other.lock("0"))
            .acquire()
            .await
            .is_err_and(|error| error.to_string().contains("which waits"))
    };
    until("the idle writer to keep its place", keeps_readers_out).await;

    // An expiry doesn't trigger a notification, but the waiters must still notice it.
    for (key, waiter) in waiters.drain(..modes.len()).enumerate() {
        cx.expire(&key.to_string()).await;
        drop(waiter.await.unwrap());
    }
    drop(holders);
    assert!(join_all(waiters).await.iter().all(Result::is_ok));
}
