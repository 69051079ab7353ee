//! Tests what happens when an instance of the service is stopped while its request to the payment
//! provider is in flight.

use futures_util::future::join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::harness::{Customer, Kind, Process, World, eventually, is_asked_for};

/// The provider's flags. Its delay is longer than the lock's `ttl`, so another instance acquires
/// the lock while the dead instance's charge is still pending.
const PROVIDER: &str = "--delay 5s --failure-rate 0";
/// The flags for an instance that will be killed. `--settle-after` is longer than the provider's
/// delay, so the provider's list of charges is complete by the time it is queried.
const MORTAL: &str = "--ttl 1s --settle-after 16s";

#[tokio::test]
async fn a_payment_whose_instance_was_killed_is_settled_after_a_restart() {
    let world = World::new(Kind::Files, PROVIDER).await;
    let customer = world.serve(MORTAL).await;
    let order = killed_in_mid_payment(&world.provider, &customer).await;
    let customer = world.serve("--settle-after 16s").await;
    // Send several retries concurrently. One of them asks the provider what happened to the
    // payment.
    let replies = join_all((0..8).map(|_| customer.pay_at_last(&order))).await;
    world.is_idle().await;
    assert!(
        replies
            .iter()
            .all(|reply| reply.status == 200 && reply.body == replies[0].body),
        "{replies:?}"
    );
    assert_eq!(
        world.charges(&order).await,
        1,
        "the customer was not charged exactly once"
    );
    assert_eq!(
        customer.get(&format!("/orders/{order}")).await.body["charge"],
        replies[0].body["charge"]
    );
}

/// SIGTERM during a deployment isn't a crash, so it must not leave a payment in doubt.
#[tokio::test]
async fn an_instance_finishes_its_payment_after_sigterm() {
    let world = World::new(Kind::Servers, PROVIDER).await;
    let (one, other) = tokio::join!(world.serve(""), world.serve(""));
    let order = one.order(1_200).await;
    let terminate = async {
        world.is_asked_for(&order).await;
        one.service.terminate().await
    };
    let (reply, ended_well) = tokio::join!(one.pay(&order), terminate);
    assert_eq!((reply.status, ended_well), (200, true), "{reply:?}");
    assert_eq!(other.pay(&order).await.body, reply.body);
}

#[tokio::test]
async fn a_request_accepted_before_sigterm_can_still_acquire_its_lock() {
    let world = World::new(Kind::Local, "--delay 1ms --failure-rate 0").await;
    let customer = world.serve("").await;
    let order = customer.order(1_200).await;
    let address = customer.service.url.trim_start_matches("http://");

    let body = r#"{"amount": 1200}"#;
    let head = format!(
        "POST /orders/{order}/pay HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\nExpect: 100-continue\r\n\r\n",
        body.len()
    );
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(head.as_bytes()).await.unwrap();
    // The server sends `100 Continue` when the handler begins to read the body.
    stream.peek(&mut [0]).await.unwrap();

    let mut response = String::new();
    let finish_request = async {
        eventually("the listener closes", async || {
            TcpStream::connect(address).await.err()
        })
        .await;
        stream.write_all(body.as_bytes()).await.unwrap();
        stream.read_to_string(&mut response).await.unwrap();
    };
    tokio::join!(customer.service.terminate(), finish_request);
    assert!(response.contains("HTTP/1.1 200"), "{response}");
}

/// During shutdown, the service waits at most as long for a client to finish its request as it
/// would for the payment provider to respond.
#[tokio::test]
async fn shutdown_does_not_wait_forever_for_an_incomplete_request() {
    let world = World::new(Kind::Local, PROVIDER).await;
    let customer = world.serve("--provider-timeout 100ms").await;
    let address = customer.service.url.trim_start_matches("http://");
    let mut half = TcpStream::connect(address).await.unwrap();
    half.write_all(b"POST /orders HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n")
        .await
        .unwrap();
    // Complete a second request, which proves that the service has accepted the earlier, incomplete
    // one.
    customer.order(1_200).await;
    assert!(
        customer.service.terminate().await,
        "it did not end well: {}",
        customer.service.log()
    );
    assert!(
        customer
            .service
            .log()
            .contains("clients are still connected"),
        "{}",
        customer.service.log()
    );
}

#[tokio::test]
async fn reconciliation_clears_an_in_doubt_key_without_charging() {
    let world = World::new(Kind::Servers, PROVIDER).await;
    let elsewhere = world.another_provider(PROVIDER).await;
    let (one, other) = tokio::join!(
        world.serve_with(&elsewhere.url, MORTAL),
        world.serve("--settle-after 1s")
    );
    let order = killed_in_mid_payment(&elsewhere, &one).await;
    let is_settled = async || {
        (other
            .post("/reconcile", &serde_json::Value::Null)
            .await
            .body["settled"]
            == 1)
            .then_some(())
    };
    eventually("the reconciliation settles it", is_settled).await;
    assert_eq!(world.locks().await.doubts("order:").await.unwrap(), []);
    assert_eq!(
        other.get(&format!("/orders/{order}")).await.body["status"],
        "open"
    );
    world.is_idle().await;
    assert_eq!(world.charges(&order).await, 0);
    assert_eq!(
        (
            other.pay_at_last(&order).await.status,
            world.charges(&order).await
        ),
        (200, 1)
    );
}

/// Creates an order, and kills the instance while the provider is processing the charge.
async fn killed_in_mid_payment(provider: &Process, customer: &Customer) -> String {
    let order = customer.order(1_200).await;
    let kill = async {
        is_asked_for(provider, &order).await;
        customer.service.kill();
    };
    // Keep retrying, because on a slow machine the first attempt may lose its short lease before it
    // contacts the provider.
    let taps = async {
        while let Ok(reply) = customer.try_to_pay(&order).await {
            assert_ne!(
                reply.status, 200,
                "answered before it was killed: {reply:?}"
            );
        }
    };
    tokio::join!(taps, kill);
    order
}
