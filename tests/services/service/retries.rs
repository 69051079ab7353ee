//! Tests that curl and urllib3 retry through an outage or a crash, receive a receipt, and are
//! charged only once.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::deployment::Deployment;
use crate::store::Store;
use crate::traffic::{Kind, Traffic};
use crate::{check_time, clients, is_full};

on_both_stores![
    retrying_clients_succeed_after_a_long_outage,
    clients_succeed_soon_after_a_short_outage,
    retrying_clients_succeed_after_a_crash_during_the_charge,
];

async fn retrying_clients_succeed_after_a_long_outage(store: Store) {
    // Even without `REPLICAS_FULL`, the outage is longer than the service's `ttl` and `wait`.
    let length = Duration::from_secs(if is_full() { 30 } else { 13 });
    outage(store, length, Duration::from_secs(20)).await;
}

async fn clients_succeed_soon_after_a_short_outage(store: Store) {
    outage(store, Duration::from_secs(3), Duration::from_secs(6)).await;
}

/// Kills the store during four charges, and starts four more payments while it is down.
async fn outage(store: Store, length: Duration, max_delay: Duration) {
    let deployment = Deployment::start(store).await;
    let traffic = Traffic::start(&deployment);
    let mut payments = clients::start_charges(&deployment).await;

    deployment.store.kill();
    payments.extend(clients::start(&deployment));
    // Keep the store down for the length of the outage.
    sleep(length).await;
    deployment.store.relaunch().await;
    let returned = Instant::now();

    for payment in payments {
        let paid = payment.paid(&deployment).await;
        let what = format!("{}, after the store's return", paid.summary);
        check_time(
            &what,
            paid.at.saturating_duration_since(returned),
            max_delay,
        );
    }

    // The first four charges finished while the store was down. Paying those orders again must not
    // charge them again.
    for repeat in clients::start_charges(&deployment).await {
        println!("repeated: {}", repeat.paid(&deployment).await.summary);
    }

    let outcomes = traffic.stop().await.into_keys();
    let health: Vec<_> = outcomes.filter(|(kind, _)| *kind == Kind::Health).collect();
    assert_eq!(health, [(Kind::Health, 200)]);
    deployment.assert_no_double_charge();
}

async fn retrying_clients_succeed_after_a_crash_during_the_charge(store: Store) {
    let deployment = Deployment::start(store).await;
    let traffic = Traffic::start(&deployment);
    deployment.balancer.prefer_first();
    let payments = clients::start_charges(&deployment).await;

    deployment.replicas[0].kill();
    let killed = Instant::now();

    for payment in payments {
        let paid = payment.paid(&deployment).await;
        let what = format!("{}, after the crash", paid.summary);
        check_time(
            &what,
            paid.at.saturating_duration_since(killed),
            Duration::from_secs(15),
        );

        // The crash should have interrupted the first attempt. On a slow machine the charge may
        // finish before the crash, so only check this if `REPLICAS_FULL` is set.
        assert!(
            !is_full() || paid.first_status == 502,
            "{what}: not interrupted"
        );
    }

    // Only the requests that the crashed replica was serving may fail.
    let counts = traffic.stop().await;
    assert!(
        counts.keys().all(|(_, status)| matches!(status, 200 | 502)),
        "{counts:?}"
    );
    deployment.assert_no_double_charge();
}
