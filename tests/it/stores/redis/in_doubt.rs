//! Tests how distlock handles an unanswered request, which may have acquired a lock or may still
//! acquire it later.

use super::*;

/// The first request acquires the lock, and the watchdog releases it. The delayed retry then
/// reaches the server and acquires the lock again, so the lock has to be released a second time.
#[tokio::test]
#[ignore = "races a clock"]
async fn the_lock_is_released_even_if_both_the_request_and_its_retry_go_unanswered() {
    let (server, link, manager) = proxied_fail_fast().await;
    link.arm("{k}", 0, Trip::LoseReply(TIMEOUT / 2));
    let call = tokio::spawn(hold(manager.lock("k")));
    link.tripped(1).await;
    link.arm("{k}", 0, Trip::ResetThenLate(TIMEOUT));
    drop(call.await.unwrap());
    link.tripped(2).await;
    until_empty(&server).await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_late_request_does_not_shorten_the_next_lease() {
    let (server, link, manager) = proxied_fail_fast().await;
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
