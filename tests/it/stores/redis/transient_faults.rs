//! Tests that calls survive the states in which a Redis server temporarily rejects requests.

use super::*;

#[rstest]
#[tokio::test]
#[ignore = "races a clock"]
async fn calls_survive_an_outage(#[values("BUSY", "LOADING", "MISCONF", "READONLY")] code: &str) {
    events::capture_logs();
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let ending = Call::holding_with_outcome(&manager, "ending", FOREVER, Ok(7)).await;

    // Redis 6 can't finish loading early. The lock must therefore outlive a ten-second outage, and
    // its first renewal must still fall within that outage.
    let ttl = if code == "LOADING" && server.is_redis_6() {
        Duration::from_secs(24)
    } else {
        2 * SHORT_TTL
    };
    let held = Call::holding(&manager, code, ttl).await;
    match code {
        "BUSY" => server.busy().await,
        "LOADING" => server.loading().await,
        "MISCONF" => server.misconf().await,
        _ => server.readonly().await,
    }
    let error = manager.lock("k").retry(1).acquire().await.unwrap_err();
    assert!(
        matches!(error, LockError::Store { attempts: 2, .. }) && error.is_transient(),
        "{error:?}"
    );
    assert!(error.to_string().contains("`k`"), "{error}");
    assert_eq!(ending.finished().await.unwrap(), 7);
    let retrying = tokio::spawn(manager.lock("k").retry(u32::MAX).acquire());
    let is_down = || {
        events::logs_containing(Level::WARN, &server.address())
            .concat()
            .contains("the store is down")
    };
    eventually("the outage, and a failed renewal", async || {
        is_down() && !events::events_for(code, "unknown").is_empty()
    })
    .await;
    match code {
        "BUSY" => server.end_busy().await,
        "LOADING" => server.end_loading().await,
        "MISCONF" => server.end_misconf().await,
        _ => server.writable().await,
    }
    until_renewed(&server, code).await;
    held.finished().await.unwrap();
    drop(soon("the retry", retrying).await.unwrap().unwrap());
    until_free(&server, "ending").await;
}
