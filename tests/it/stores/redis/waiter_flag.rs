//! Tests the waiter flag. This is a `+` at the end of a lock's value, which tells the holder that
//! other callers are waiting.

use distlock::store::Lock;

use super::*;

async fn value(server: &Server, key: &str) -> String {
    server.get(&redis_key(key)).await.unwrap_or_default()
}

pub(super) async fn until_flagged(server: &Server, key: &str) {
    eventually("the waiter flag", async || {
        value(server, key).await.ends_with("/+")
    })
    .await;
}

/// A single key is renewed on its own, and two keys are renewed in a batch.
#[rstest]
#[tokio::test]
#[ignore = "races a clock"]
async fn a_lock_with_a_waiter_is_renewed_and_then_handed_over(
    #[values(&["k"][..], &["k", "l"][..])] keys: &[&str],
) {
    let server = Server::start().await;
    let (holder, waiter) = (owned(&server, "holder").await, connect(&server.url()).await);
    // Retry the whole scenario, because on a slow machine the waiter can miss its heartbeat, and
    // the release then skips it.
    eventually("a hand-over", async || {
        let guard = hold(holder.lock_all(keys.to_vec()).ttl(SHORT_TTL)).await;
        assert!(value(&server, "k").await.ends_with('/'));
        let waiting = tokio::spawn(waiter.lock("k").wait(LONG).acquire());
        until_flagged(&server, "k").await;
        assert_eq!(
            expect_busy(waiter.lock("k")).await,
            "holder",
            "the name omits the flag"
        );
        until_renewed(&server, "k").await;
        let monitor = server.monitor().await;
        guard.release().await.unwrap();
        let _next = waiting.await.unwrap().unwrap();
        monitor.count(&[" lua]", "\"publish\""]).await > 0
    })
    .await;
}

/// A call with several keys requests all of them together, including any that it already holds.
#[tokio::test]
async fn the_waiter_flag_is_kept_when_a_multi_key_request_reacquires_a_held_lock() {
    let server = Server::start().await;
    let store = connect(&server.url()).await.store();
    let token = "0f8fad5b-d9cb-469f-a165-70867728950e";
    let locks = ["a", "b"].map(|key| Lock::new(key, token, FOREVER));

    store.acquire(&locks[..1]).await.unwrap();
    let flagged = value(&server, "a").await + "+";
    server.set(&redis_key("a"), &flagged).await;

    store.acquire(&locks).await.unwrap();
    assert_eq!(value(&server, "a").await, flagged);
    assert!(value(&server, "b").await.ends_with('/'));
}

#[tokio::test]
async fn a_retry_recognises_its_own_lock_even_if_a_waiter_has_flagged_it() {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let (holder, waiter) = (connect(&link.url()).await, connect(&server.url()).await);
    link.arm(&redis_key("k"), 0, Trip::LoseReply(Duration::from_secs(1)));
    let tries = tokio::spawn(holder.lock("k").retry(10).acquire());
    eventually("the lock to be set", || async {
        server.exists(&redis_key("k")).await
    })
    .await;
    let waits = tokio::spawn(waiter.lock("k").wait(LONG).acquire());
    let guard = tries.await.unwrap().unwrap();
    until_flagged(&server, "k").await;
    guard.release().await.unwrap();
    waits.await.unwrap().unwrap().release().await.unwrap();
}

/// A program in another language may set a lock's value to `<token>/<owner>`, and expect exactly
/// that value when it releases the lock. Adding the waiter flag would make that release fail.
#[tokio::test]
async fn a_waiter_does_not_modify_a_lock_that_another_program_has_set() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let theirs = "0f8fad5b-d9cb-469f-a165-70867728950e/python/31";
    server
        .query::<()>(
            cmd("SET")
                .arg(redis_key("k"))
                .arg(theirs)
                .arg("PX")
                .arg(60_000),
        )
        .await
        .unwrap();
    let waits = tokio::spawn(manager.lock("k").wait(LONG).acquire());
    until_waiters(&server, "k", 1).await;
    assert_eq!(value(&server, "k").await, theirs);
    server
        .query::<()>(cmd("DEL").arg(redis_key("k")))
        .await
        .unwrap();
    waits.await.unwrap().unwrap().release().await.unwrap();
}

/// A newcomer may grab the lock between the end of a lease and the waiter's next heartbeat, but
/// that must not lock the waiter out for good.
#[tokio::test]
async fn newcomers_do_not_starve_a_waiter() {
    let server = Server::start().await;
    let (holder, waiter) = (connect(&server.url()).await, connect(&server.url()).await);
    let guard = holder.lock("k").acquire().await.unwrap();
    let waits = tokio::spawn(waiter.lock("k").wait(LONG).acquire());
    until_flagged(&server, "k").await;
    server
        .query::<()>(cmd("DEL").arg(redis_key("k")))
        .await
        .unwrap();
    let barger = tokio::spawn(async move {
        loop {
            if let Ok(guard) = holder.lock("k").acquire().await {
                guard.release().await.unwrap();
            }
            tokio::task::yield_now().await;
        }
    });
    waits.await.unwrap().unwrap().release().await.unwrap();
    barger.abort();
    drop(guard);
}
