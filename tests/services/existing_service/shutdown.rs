//! Tests that after SIGTERM, the service finishes its requests, as well as any payment that is
//! still running after its request has ended.

use std::time::Duration;

use harness::eventually::eventually;
use harness::server::Server;
use reqwest::StatusCode;

use crate::BARE;
use crate::replica::{Replica, post};

#[tokio::test]
async fn a_request_that_arrives_just_after_sigterm_can_still_acquire_its_lock() {
    let redis = Server::start().await;
    let replica = Replica::start("after", &redis, BARE).await;

    replica.terminate();
    // We can't observe when the replica has handled the signal, so give it a moment.
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(post(&replica.url, "/orders/7/ship").await.0, StatusCode::OK);
    replica.ended().await;
}

#[tokio::test]
async fn a_payment_running_in_the_background_finishes_after_sigterm() {
    let redis = Server::start().await;
    let replica = Replica::start("after", &redis, BARE).await;
    // Retry, because on a slow machine the handler may time out before the payment has begun.
    eventually("the charge", async || {
        let (status, _) = post(&replica.url, "/orders/41/pay").await;
        assert_eq!(status, StatusCode::ACCEPTED);
        redis.exists("charges:41").await
    })
    .await;

    replica.terminate();
    eventually("the shutdown to refuse new calls", async || {
        post(&replica.url, "/orders/7/ship").await.0 == StatusCode::SERVICE_UNAVAILABLE
    })
    .await;
    redis.set("approved:41", "yes").await;
    replica.ended().await;

    let next = Replica::start("after", &redis, BARE).await;
    let receipt = (StatusCode::OK, "receipt for order 41".to_owned());
    eventually("the receipt", async || {
        post(&next.url, "/orders/41/pay").await == receipt
    })
    .await;
    assert_eq!(redis.get("charges:41").await.unwrap(), "1");
}
