//! Runs the manual's queue consumer in child processes, against a real NATS server and in real time.
//! `cargo xtask full queue` installs the server and runs these tests.
//!
//! Each test prints how many messages took effect, and how many were repeated, dead-lettered or lost.

pub(crate) mod consumer;
mod mail;
mod setup;

use std::time::Duration;

use tokio::time::sleep;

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
