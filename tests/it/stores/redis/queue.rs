//! Tests that the queue of waiters copes with dead waiters, malformed entries and broken
//! subscriptions.

use super::*;

fn waiter(manager: &LockManager) -> JoinHandle<()> {
    let request = manager.lock("k").wait(LONG);
    tokio::spawn(async { drop(request.acquire().await.unwrap()) })
}

#[tokio::test]
async fn dead_waiters_are_skipped_and_expire() {
    let (server, link, _) = proxied().await;
    let manager = connect(&server.url()).await;
    let guard = hold(manager.lock("k")).await;
    for _ in 0..5 {
        tokio::spawn(connect(&link.url()).await.lock("k").wait(FOREVER).acquire());
    }
    until_waiters(&server, "k", 5).await;
    link.blackhole();
    let living = waiter(&manager);
    until_waiters(&server, "k", 6).await;
    drop(guard);
    living.await.unwrap();
    until_empty(&server).await;
}

#[tokio::test]
async fn a_dead_writer_in_the_queue_does_not_block_readers() {
    let (server, link, dead) = proxied().await;
    let manager = connect(&server.url()).await;
    let _reader = hold(Read.lock(&manager, "k")).await;
    tokio::spawn(dead.lock("k").wait(FOREVER).acquire());
    until_waiters(&server, "k", 1).await;
    link.blackhole();
    drop(Read.lock(&manager, "k").wait(LONG).acquire().await.unwrap());
}

async fn enqueue(server: &Server, score: &str, place: &str) {
    server
        .query::<()>(
            cmd("ZADD")
                .arg(format!("{}:line", redis_key("k")))
                .arg(score)
                .arg(place),
        )
        .await
        .unwrap();
}

#[tokio::test]
async fn malformed_entries_are_skipped() {
    let server = Server::start().await;
    let (holder, waiter) = (connect(&server.url()).await, connect(&server.url()).await);
    for places in [&["q", "s"][..], &["v"], &["qx", "sx"], &["", ":"]] {
        let guard = holder.lock("k").acquire().await.unwrap();
        let (seconds, _): (i64, i64) = server.query(&cmd("TIME")).await.unwrap();
        for place in places {
            // Use a score that makes the entry look alive.
            let score = if place.starts_with('s') {
                -1_000 * seconds - 900
            } else {
                5
            };
            enqueue(&server, &score.to_string(), place).await;
        }
        let waiting = tokio::spawn(waiter.lock("k").wait(LONG).acquire());
        eventually("the waiter to ask", || async {
            server
                .query::<u64>(cmd("ZCARD").arg(format!("{}:line", redis_key("k"))))
                .await
                .unwrap()
                >= 3
        })
        .await;
        guard.release().await.unwrap();
        soon("the waiter", waiting)
            .await
            .unwrap()
            .unwrap()
            .release()
            .await
            .unwrap();
        server.del(&format!("{}:line", redis_key("k"))).await;
    }
}

#[rstest]
#[tokio::test]
async fn waiters_acquire_the_lock_after_a_disconnect_or_a_server_restart(
    #[values("closed connections", "a restart without data")] fault: &str,
) {
    let server = Server::start().await;
    let guard = hold(connect(&server.url()).await.lock("k")).await;
    let waiters = [
        waiter(&connect(&server.url()).await),
        waiter(&connect(&server.url()).await),
    ];
    let subscribed = || {
        eventually("the subscriptions", async || {
            channels(&server).await.len() == 2
        })
    };
    subscribed().await;
    if fault == "closed connections" {
        server.kill_clients("pubsub").await;
        server.kill_clients("normal").await;
        subscribed().await;
    } else {
        server.restart().await;
    }
    drop(guard);
    assert!(join_all(waiters).await.iter().all(Result::is_ok));
    until_empty(&server).await;
}

#[tokio::test]
async fn the_manager_unsubscribes_after_the_last_waiter_leaves() {
    let server = Server::start().await;
    let locks = connect(&server.url()).await;
    let is_subscribed = async || {
        let channels: Vec<String> = server.query(cmd("PUBSUB").arg("CHANNELS")).await.unwrap();
        !channels.is_empty()
    };
    let _holder = locks.lock("k").acquire().await.unwrap();

    let first = waiter(&locks);
    eventually("the subscription", is_subscribed).await;
    first.abort();
    eventually("its end", async || !is_subscribed().await).await;
    let _second = waiter(&locks);
    eventually("the next subscription", is_subscribed).await;
}
