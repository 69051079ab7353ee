//! Runs `examples/queue_consumer` in child processes, against a real NATS server and in real time.
//! `cargo xtask full queue` installs the server and runs these tests.
//!
//! Each test prints how many messages took effect, and how many were repeated, dead-lettered or lost.

pub(crate) mod consumer;
mod mail;
mod setup;

use std::time::Duration;

use async_nats::jetstream::stream::Config;
use harness::eventually::{eventually, within};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;

use self::consumer::{FATAL, UNREACHABLE};
use self::mail::State;
use self::setup::{Setup, Tally};

/// Defines a module for each fault, with a test for each of the handlers that it lists.
macro_rules! faults {
    ($($fault:ident: $($name:ident),+;)+) => {$(
        mod $fault {$(
            #[tokio::test]
            #[ignore = "needs `cargo xtask full queue`"]
            async fn $name() {
                super::$fault(super::Setup::start(stringify!($name)).await).await;
            }
        )+}
    )+};
}

faults! {
    duplicates: vouchers, welcomes, deposits;
    deployment: vouchers, welcomes, deposits;
    kill_during_emails: vouchers;
    kill: deposits;
    store_outage: vouchers, welcomes, deposits;
    long_store_outage: vouchers, deposits;
    provider_outage: vouchers, welcomes;
    bad_messages: deposits;
    panic: vouchers;
    new_consumer: vouchers;
    publishers_stream: vouchers;
    wrong_stream: vouchers;
    lost_stream: vouchers;
    failing_backlog: vouchers;
    accepted_requests: vouchers;
    abort: vouchers;
    slow_provider: vouchers;
}

async fn duplicates(setup: Setup) {
    let _consumers = [setup.consumer().await, setup.consumer().await];
    setup.publish((0..100).flat_map(|number| [number; 2])).await;
    setup.publish(0..100).await;

    assert_eq!(setup.tally("three copies", 100).await, Tally::default());
}

async fn deployment(setup: Setup) {
    let old = setup.consumer().await;
    setup.publish(0..200).await;
    setup.until_effects(15).await;

    old.say("stop");
    assert_eq!(old.event("stopped").await, "Ok(())");
    old.wait().await;

    let _new = setup.consumer().await;
    assert_eq!(setup.tally("a deployment", 200).await, Tally::default());
}

/// Ten calls are waiting for the provider when the consumer dies, and ten more for a permit.
async fn kill_during_emails(setup: Setup) {
    setup.provider.set(State::Silent);
    let old = setup.consumer().await;
    setup.publish(0..100).await;
    setup.until_effects(10).await;

    old.kill();
    let mut dead: Vec<_> = setup.provider.sent().iter().map(u64::to_string).collect();
    dead.sort();
    setup.provider.set(State::Up);

    let _new = setup.consumer().await;
    let expected = Tally {
        dead,
        ..Tally::default()
    };
    assert_eq!(setup.tally("a killed consumer", 100).await, expected);
}

async fn kill(setup: Setup) {
    let (old, _other) = (setup.consumer().await, setup.consumer().await);
    setup.publish(0..600).await;
    setup.until_effects(100).await;

    old.kill();
    assert_eq!(
        setup.tally("a killed consumer", 600).await,
        Tally::default()
    );
}

async fn store_outage(setup: Setup) {
    stop_store_for(15, setup).await;
}

/// The outage lasts longer than the `ttl`, so every lock expires.
async fn long_store_outage(setup: Setup) {
    stop_store_for(45, setup).await;
}

async fn stop_store_for(seconds: u64, setup: Setup) {
    let _consumers = [setup.consumer().await, setup.consumer().await];
    setup.publish(0..100).await;
    setup.until_effects(15).await;

    setup.store.kill();
    sleep(Duration::from_secs(seconds)).await;
    setup.store.relaunch().await;

    let fault = format!("the store is down for {seconds} s");
    assert_eq!(setup.tally(&fault, 100).await, Tally::default());
}

async fn provider_outage(setup: Setup) {
    let _consumers = [setup.consumer().await, setup.consumer().await];
    setup.publish(0..100).await;
    setup.until_effects(20).await;

    setup.provider.set(State::Down);
    sleep(Duration::from_secs(10)).await;
    setup.provider.set(State::Up);

    let tally = setup.tally("the provider is down for 10 s", 100).await;
    assert_eq!(tally, Tally::default());
}

/// The messages reuse an ID with another amount, name an unknown account, and aren't JSON.
async fn bad_messages(setup: Setup) {
    let _consumer = setup.consumer().await;
    setup.publish(0..10).await;
    setup.until_effects(10).await;

    let dead = [r#"["evt_1", 1, 500]"#, r#"["evt_x", 5000, 1]"#, "{"].map(str::to_owned);
    for payload in dead.clone() {
        setup.publish_text(payload).await;
    }

    let expected = Tally {
        dead: dead.into(),
        ..Tally::default()
    };
    assert_eq!(setup.tally("three bad messages", 10).await, expected);
}

async fn panic(setup: Setup) {
    let _consumer = setup.consumer().await;
    setup.publish((0..10).chain([u64::MAX])).await;

    let expected = Tally {
        dead: vec![u64::MAX.to_string()],
        ..Tally::default()
    };
    assert_eq!(setup.tally("a handler that panics", 10).await, expected);
}

/// Sends 50 vouchers. Then deletes their results and the NATS consumer, which ends the process.
async fn forget_everything(setup: &Setup) {
    let old = setup.consumer().await;
    setup.publish(0..50).await;
    assert_eq!(setup.tally("no fault yet", 50).await, Tally::default());

    let deleted = setup
        .jetstream
        .delete_consumer_from_stream("workers", "vouchers");
    deleted.await.unwrap();
    assert!(old.event("stopped").await.contains("lost the queue"));

    let locks = distlock::LockManager::connect(&setup.store.url())
        .await
        .unwrap();
    for user in 0..50 {
        locks.forget(format!("voucher:{user}")).await.unwrap();
    }
}

async fn new_consumer(setup: Setup) {
    forget_everything(&setup).await;

    let _new = setup.consumer().await;
    assert_eq!(
        setup.tally("a new NATS consumer", 50).await,
        Tally::default()
    );
}

async fn create_stream(setup: &Setup, subject: &str) {
    let config = Config {
        name: "vouchers".to_owned(),
        subjects: vec![subject.to_owned()],
        ..Config::default()
    };
    setup.jetstream.create_stream(config).await.unwrap();
}

/// The publisher's stream has a wildcard, and keeps its messages for ever.
async fn publishers_stream(setup: Setup) {
    create_stream(&setup, "vouchers.>").await;
    forget_everything(&setup).await;

    let _new = setup.consumer_with("all are old").await;
    let tally = setup
        .tally("a new NATS consumer on the publisher's stream", 50)
        .await;
    assert_eq!((tally.repeated, tally.dead.len(), tally.lost), (0, 50, 0));
}

async fn wrong_stream(setup: Setup) {
    create_stream(&setup, "coupons.>").await;
    let (_, error) = setup.consumer_with("").await;
    assert!(error.contains("doesn't store `vouchers.send`"), "{error}");
}

async fn lost_stream(setup: Setup) {
    let old = setup.consumer().await;
    setup.jetstream.delete_stream("vouchers").await.unwrap();
    assert!(old.event("stopped").await.contains("lost the queue"));
    old.wait().await;

    let _new = setup.consumer().await;
    setup.publish(0..10).await;
    assert_eq!(setup.tally("a lost stream", 10).await, Tally::default());
}

async fn failing_backlog(setup: Setup) {
    let _consumer = setup.consumer().await;
    setup.publish(UNREACHABLE.chain(0..10)).await;
    setup.until_effects(10).await;

    let tally = setup.count("1,000 other messages keep failing", 10).await;
    assert_eq!(tally, Tally::default());
}

/// The server accepts six requests before the shutdown, but their bodies arrive after it has begun.
async fn accepted_requests(setup: Setup) {
    let (consumer, address) = setup.consumer_with("").await;
    let head = "POST /vouchers HTTP/1.1\r\nHost: shop\r\nContent-Type: application/json\r\n\
                Content-Length: 1\r\nExpect: 100-continue\r\n\r\n";
    let mut requests = Vec::new();
    for _ in 0..6 {
        let mut request = TcpStream::connect(&address).await.unwrap();
        request.write_all(head.as_bytes()).await.unwrap();
        let mut accepted = *b"HTTP/1.1 100 Continue\r\n\r\n";
        request.read_exact(&mut accepted).await.unwrap();
        requests.push(request);
    }

    consumer.say("stop");
    let is_closed = async || TcpStream::connect(&address).await.is_err();
    eventually("the listener to close", is_closed).await;
    for (user, request) in (b'0'..).zip(&mut requests) {
        request.write_u8(user).await.unwrap();
    }

    for mut request in requests {
        let mut response = String::new();
        request.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 204"), "{response}");
    }
    let tally = setup.count("requests during a shutdown", 6).await;
    assert_eq!(tally, Tally::default());
}

async fn abort(setup: Setup) {
    let first = setup.consumer_with("two deliveries").await.0;
    setup.publish([FATAL]).await;
    first.wait().await;

    let _second = setup.consumer_with("two deliveries").await;
    let has_crashed_again = async || setup.deliveries().await == 2;
    within(
        Duration::from_secs(600),
        "a second delivery",
        has_crashed_again,
    )
    .await;

    let _third = setup.consumer_with("two deliveries").await;
    setup.publish(0..10).await;
    let expected = Tally {
        dead: vec![FATAL.to_string()],
        ..Tally::default()
    };
    assert_eq!(
        setup.tally("a message that aborts the process", 10).await,
        expected
    );
}

/// All 120 messages are in progress at once, and the provider can handle ten every 14 s.
async fn slow_provider(setup: Setup) {
    setup.provider.set(State::Slow);
    let mut consumers = Vec::new();
    for _ in 0..8 {
        consumers.push(setup.consumer().await);
    }
    setup.publish(0..120).await;

    let tally = setup.tally("a slow provider and eight replicas", 120).await;
    assert_eq!(tally, Tally::default());

    // A call gives up after waiting a minute for a permit, which happens twice at most.
    let deliveries = setup.deliveries().await;
    println!("{deliveries} deliveries");
    assert!(deliveries <= 3 * 120);
}
