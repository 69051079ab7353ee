//! Tests how distlock handles an unanswered request, which may have acquired a lock or may still
//! acquire it later.

use super::*;

/// The `Permits(1)` case is the most important one. If the retry didn't recognize its own token, it
/// would wait for the permit that it already holds.
#[tokio::test]
async fn a_retry_after_a_lost_reply_recognises_its_own_lock() {
    let (server, link, manager) = proxied().await;
    let cases = [Plain, Read, Permits(1)]
        .into_iter()
        .flat_map(|mode| [(mode, false), (mode, true)]);
    for (round, (mode, waits)) in (1..).zip(cases) {
        let request = |key| {
            if waits {
                mode.lock(&manager, key).wait(LONG)
            } else {
                mode.lock(&manager, key)
            }
        };
        release(hold(request("loads the script")).await).await;
        let key = format!("key-{round}");
        link.arm(&key, 0, Trip::LoseReply(Duration::ZERO));
        let guard = hold(request(&key)).await;
        link.tripped(round).await;
        assert!(mode == Plain || shares(&server, &key).await.len() == 1);
        release(guard).await;
    }
    until_empty(&server).await;
}

#[rstest]
#[case::lost_reply(Trip::LoseReply(3 * TIMEOUT))]
#[case::late_reply(Trip::LateReply(3 * TIMEOUT))]
#[case::late_request(Trip::Late(3 * TIMEOUT))]
#[case::late_after_reset(Trip::ResetThenLate(TIMEOUT))]
#[tokio::test]
async fn a_failed_request_leaves_no_lock(#[case] trip: Trip, #[values(Plain, Read)] mode: Mode) {
    let (server, link, manager) = proxied().await;
    release(hold(mode.lock(&manager, "loads the script")).await).await;
    let monitor = server.monitor().await;
    link.arm("{k}", 0, trip);
    // Ignore the outcome. The call usually fails, but after a connection reset, the request is
    // resent and succeeds.
    drop(mode.lock(&manager, "k").acquire().await);
    link.tripped(1).await;
    let write = if mode == Plain { "\"set\"" } else { "\"zadd\"" };
    eventually("the request to arrive", async || {
        monitor.count(&["{k}", write]).await > 0
    })
    .await;
    until_empty(&server).await;
}

/// The first request acquires the lock, and the watchdog releases it. The delayed retry then
/// reaches the server and acquires the lock again, so the lock has to be released a second time.
#[tokio::test]
async fn the_lock_is_released_even_if_both_the_request_and_its_retry_go_unanswered() {
    let (server, link, manager) = proxied().await;
    link.arm("{k}", 0, Trip::LoseReply(TIMEOUT / 2));
    let call = tokio::spawn(hold(manager.lock("k")));
    link.tripped(1).await;
    link.arm("{k}", 0, Trip::ResetThenLate(TIMEOUT));
    drop(call.await.unwrap());
    link.tripped(2).await;
    until_empty(&server).await;
}

/// A waiter is cancelled while its heartbeat is delayed, so its release reaches the server before
/// the heartbeat does. In one case, the waiter is still in the queue at that point. In the other,
/// the lock has already been handed over to it.
#[rstest]
#[tokio::test]
async fn a_heartbeat_that_arrives_after_its_waiter_was_cancelled_leaves_no_keys_behind(
    #[values(false, true)] is_handed_over: bool,
) {
    let (server, link, manager) = proxied().await;
    let guard = hold(connect(&server.url()).await.lock("k")).await;
    let waiter = tokio::spawn(manager.lock("k").wait(LONG).acquire());
    until_waiters(&server, "k", 1).await;
    link.arm("{k}", 0, Trip::Late(2 * TIMEOUT));
    link.tripped(1).await;
    if !is_handed_over {
        waiter.abort();
        until_waiters(&server, "k", 0).await;
    }
    guard.release().await.unwrap();
    waiter.abort();
    drop(waiter.await);
    link.delivered().await;
    until_empty(&server).await;
}

/// A call that waited for several keys requests them again together, and is cancelled while that
/// request is delayed. Its releases find the keys held, but the request will still set them again.
#[rstest]
#[tokio::test]
async fn a_late_request_for_keys_that_the_call_already_held_leaves_no_lock(
    #[values(Plain, Read)] mode: Mode,
) {
    let (server, link, manager) = proxied().await;
    let guard = hold(connect(&server.url()).await.lock("b")).await;
    // Use a long ttl, so that a leaked lock can't expire during the test.
    let request = mode.of(manager.lock_all(["a", "b"]));
    let waiter = tokio::spawn(request.ttl(Duration::from_secs(600)).wait(LONG).acquire());
    until_waiters(&server, "b", 1).await;

    // Stay below the timeout, because a release that timed out would be repeated for both keys.
    link.arm("{a}", 0, Trip::Late(TIMEOUT / 2));
    guard.release().await.unwrap();
    link.tripped(1).await;
    waiter.abort();
    drop(waiter.await);

    link.delivered().await;
    until_empty(&server).await;
}

#[tokio::test]
async fn a_late_request_does_not_shorten_the_next_lease() {
    let (server, link, manager) = proxied().await;
    link.arm("{k}", 0, Trip::Late(TIMEOUT));
    drop(
        manager
            .lock("k")
            .ttl(Duration::from_millis(200))
            .wait(Duration::from_millis(1))
            .acquire()
            .await,
    );
    let _guard = manager.lock("k").wait(LONG).acquire().await.unwrap();
    link.delivered().await;
    assert!(server.pttl(&redis_key("k")).await > 10_000);
}

/// The reply to the request that saves the result is delayed. The watchdog therefore resends the
/// request, and finds that the lock has already been released.
#[tokio::test]
async fn a_result_is_returned_even_if_the_reply_to_its_save_is_late() {
    let (_server, link, manager) = proxied().await;
    let pay = |key, trip| {
        let link = &link;
        manager
            .lock(key)
            .ttl(10 * TIMEOUT)
            .idempotent(LONG)
            .run(async move {
                if let Some(trip) = trip {
                    link.arm("{k}", 0, trip);
                }
                Ok::<u32, LockError>(7)
            })
    };
    pay("loads the scripts", None).await.unwrap();
    assert_eq!(
        pay("k", Some(Trip::LateReply(TIMEOUT * 3 / 2)))
            .await
            .unwrap(),
        7
    );
    link.tripped(1).await;
}
