//! Tests how a service behaves after a failover in which the store's former primary still accepts
//! writes. Here, a "replica" is an instance of the service, not a database replica.

use std::time::Duration;

use harness::eventually::eventually;
use rstest::rstest;
use tokio::time::sleep;

use crate::history::{LEADER, now};
use crate::service::Service;
use crate::stores::{Setup, UNCHECKED};

/// The number of payments that one instance of the service makes in about five seconds.
const MANY_PAYMENTS: usize = 40;

/// Checks that a failover can't repeat a payment, because none starts. Prints the corresponding row
/// of the table in `docs/benchmarks.md`.
#[rstest]
#[tokio::test]
async fn payments_are_refused_if_the_url_leads_to_an_asynchronous_standby(
    #[values(Setup::Postgres, Setup::PostgresByName, Setup::Mariadb)] setup: Setup,
) {
    let Some(service) = Service::spawn(setup).await else {
        return;
    };
    for replica in service.alive() {
        service.until_error(replica, &[UNCHECKED]).await;
    }

    let refused = now();
    eventually("a plain lock", async || {
        service.history().has_begun("stock", refused)
    })
    .await;
    service.leader().await;
    for replica in service.alive() {
        assert!(!service.history().has_paid_new_order(replica, refused));
    }
    println!("| {setup:?} | any fault | refused |");
}

/// The primary is cut off and replaced, and becomes reachable again before anyone has demoted it.
#[rstest]
#[case::two_hosts(Setup::PostgresUnchecked)]
#[case::one_name(Setup::PostgresUncheckedByName)]
#[case::synchronous(Setup::PostgresSynchronous)]
#[tokio::test]
async fn a_former_postgres_primary_is_not_used_after_it_comes_back(#[case] setup: Setup) {
    let Some(mut service) = Service::start(setup).await else {
        return;
    };
    service.network.isolate(&[service.store.primary()]).await;
    service.store.promote().await;
    let promoted = now();
    service.until_working(promoted).await;

    service.network.heal().await;
    let healed = now();
    service.add_replica().await;
    for replica in service.alive() {
        service.until_paid(replica, MANY_PAYMENTS, healed).await;
    }

    // Only count double charges after the promotion. The standby may be asynchronous, in which case
    // it can be missing the last results that the old primary saved.
    assert_eq!(service.history().double_charges(promoted), 0);
    assert_eq!(service.history().overlaps(healed), []);

    let [former, current] = [0, 1].map(|index| service.store.hosts[index].address.to_string());
    for replica in service.alive() {
        service.until_error(replica, &[&former, &current]).await;
    }
}

/// A standby is added to DNS and promoted after the instances of the service have connected. They
/// have to find this new primary even though none of their connections breaks.
#[tokio::test]
async fn the_service_discovers_a_new_postgres_primary_through_dns() {
    let Some(service) = Service::start(Setup::PostgresByNewName).await else {
        return;
    };
    service.resolve_name(2);
    service.store.promote().await;

    let promoted = service.store.hosts[1].address.to_string();
    for replica in service.alive() {
        service
            .until_error(replica, &[&promoted, "promoted last"])
            .await;
    }
    service.until_working(now()).await;
}

#[tokio::test]
async fn a_new_service_instance_does_not_use_a_former_mariadb_primary() {
    let Some(mut service) = Service::start(Setup::MariadbUnchecked).await else {
        return;
    };
    service.network.isolate(&[service.store.primary()]).await;
    service.store.promote().await;
    service.until_working(now()).await;

    service.network.heal().await;
    let fresh = service.add_replica().await;
    let [former, current] = [0, 1].map(|index| service.store.hosts[index].address.to_string());
    service.until_error(fresh, &[&former, &current]).await;

    // The new instance waits only briefly for its check of the second database host, so on a slow
    // machine it can pay a few orders first. It must not pay any that are placed after the error.
    let reported = now();
    let has_paid = |service: &Service| service.history().has_paid_new_order(fresh, reported);
    sleep(Duration::from_secs(5)).await;
    assert!(!has_paid(&service), "the former primary was used");

    service.store.stop_former_primary();
    eventually("a payment of a new order", async || has_paid(&service)).await;
}

#[tokio::test]
async fn a_leader_steps_down_if_its_sentinel_primary_is_isolated_and_replica_acks_are_on() {
    let Some(service) = Service::start(Setup::SentinelWithAcks).await else {
        return;
    };
    let isolated = service.leader().await;
    service.isolate_with_primary(isolated).await;
    let cut = now();

    let is_replaced = async || {
        let history = service.history();
        history.has_begun(LEADER, cut) && !history.leaders().contains(&isolated)
    };
    eventually("the isolated leader to make way", is_replaced).await;

    service.network.heal().await;
    service.until_working(now()).await;
    assert_eq!(service.history().double_charges(cut), 0);
}

#[tokio::test]
async fn an_isolated_sentinel_primary_is_logged_as_an_error_if_replica_acks_are_off() {
    let Some(service) = Service::start(Setup::Sentinel).await else {
        return;
    };
    service.isolate_with_primary(0).await;

    let primary = service.store.primary().address.to_string();
    service
        .until_error(0, &[&primary, "min-replicas-to-write"])
        .await;
}
