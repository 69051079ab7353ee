//! Tests network faults in scenarios that take too long for CI. The tests make assertions about
//! timing, so they need an idle machine.

use std::time::Duration;

use harness::eventually::within;
use rstest::rstest;
use tokio::time::sleep;

use crate::history::{Time, now};
use crate::service::Service;
use crate::stores::Setup;

/// How long a fault lasts before the network heals.
const FAULT_TIME: Duration = Duration::from_secs(15);

/// How long an operator takes to promote a standby.
const PROMOTION_DELAY: Duration = Duration::from_secs(2);

/// How long a former primary stays writable after the network has healed.
const DEMOTION_DELAY: Duration = Duration::from_secs(10);

/// The `ttl` that the instances of the service use for their locks.
const TTL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// The store's primary is cut off from everyone, and replaced if the setup has a standby.
    BlackHole,
    /// Like `BlackHole`, but the service's leader is on the same side of the partition as the
    /// store's primary.
    Split,
    /// The service's leader can send packets, but doesn't receive any.
    OneWay,
    /// The leader's host disappears for good.
    Vanish,
    /// A firewall loses track of the open connections of all service instances.
    Forget,
}

/// Checks the guarantees in `docs/guarantees.md` for one setup and one fault, and prints the
/// corresponding row of the table in `docs/benchmarks.md`.
#[rstest]
#[ignore = "run by `cargo xtask full partitions`"]
#[tokio::test]
async fn the_documented_guarantees_hold_under_each_network_fault(
    #[values(
        Setup::Redis,
        Setup::Sentinel,
        Setup::SentinelWithAcks,
        Setup::Cluster,
        Setup::PostgresUnchecked,
        Setup::PostgresSynchronous,
        Setup::MariadbUnchecked,
        Setup::Etcd
    )]
    setup: Setup,
    #[values(
        Fault::BlackHole,
        Fault::Split,
        Fault::OneWay,
        Fault::Vanish,
        Fault::Forget
    )]
    fault: Fault,
) {
    let Some(mut service) = Service::start(setup).await else {
        return;
    };
    let leader = service.leader().await;
    let begin = now();
    inject(&mut service, fault, leader).await;

    let healed = if matches!(fault, Fault::Vanish | Fault::Forget) {
        begin
    } else {
        heal(&mut service, fault).await
    };
    service.until_working(now()).await;
    report(&service, &format!("{setup:?} | {fault:?}"), begin, healed);

    let history = service.history();
    if fault == Fault::Forget {
        assert!(
            !history.has_begun(crate::history::LEADER, begin),
            "the leader lost its lock"
        );
    }

    // In these setups, an isolated primary keeps granting locks to the service instance on its side
    // of the partition.
    let is_split = fault == Fault::Split
        && matches!(
            setup,
            Setup::Sentinel | Setup::Cluster | Setup::PostgresUnchecked | Setup::MariadbUnchecked
        );

    // An isolated Redis primary starts no payment, because its replica can't confirm the mark.
    if !is_split || matches!(setup, Setup::Sentinel | Setup::Cluster) {
        assert_eq!(history.double_charges(begin + PROMOTION_DELAY), 0);
    }

    if !is_split {
        let longest = history.overlaps(begin).into_iter().max();
        assert!(longest < Some(TTL / 3 + Duration::from_secs(1)));
    } else if setup != Setup::MariadbUnchecked {
        // Two instances may hold the same lock for a while after the network heals. distlock needs
        // up to 5 s to check the store's other hosts, and the next renewal follows within a third
        // of the ttl (1.7 s). That adds up to 6.7 s, so we allow 8 s.
        assert_eq!(history.overlaps(healed + Duration::from_secs(8)), []);
    }
}

/// Starts a fault, and returns after [`FAULT_TIME`].
async fn inject(service: &mut Service, fault: Fault, leader: usize) {
    match fault {
        Fault::BlackHole => service.network.isolate(&[service.store.primary()]).await,
        Fault::Split => service.isolate_with_primary(leader).await,
        Fault::OneWay => {
            let host = &service.replicas[leader].host;
            service.network.cut_incoming(host).await;
        }
        Fault::Vanish => service.vanish(leader).await,
        Fault::Forget => {
            for replica in &service.replicas {
                service.network.forget_connections(&replica.host).await;
            }
        }
    }

    sleep(PROMOTION_DELAY).await;
    if matches!(fault, Fault::BlackHole | Fault::Split) {
        service.store.promote().await;
    }
    sleep(FAULT_TIME.saturating_sub(PROMOTION_DELAY)).await;
}

/// Heals the network, and returns the time at which it was healed. If the fault cut off the
/// primary, this also starts a new service instance while that primary is still running.
async fn heal(service: &mut Service, fault: Fault) -> Time {
    service.network.heal().await;
    let healed = now();

    if fault != Fault::OneWay {
        service.add_replica().await;
        sleep(DEMOTION_DELAY).await;
        service.store.stop_former_primary();
    }
    healed
}

fn report(service: &Service, scenario: &str, begin: Time, healed: Time) {
    let end = now();
    let history = service.history();
    let overlaps = history.overlaps(begin);
    let longest_overlap = overlaps.iter().max().copied().unwrap_or_default();

    let first_payment = |replica| history.payments(replica, healed)[0];
    let recovered = service.alive().into_iter().map(first_payment).max();

    println!(
        "| {scenario} | {} overlaps, at most {:.1} s | {} double charges \
         | {:.1} s without payments | all replicas pay after {:.1} s |",
        overlaps.len(),
        longest_overlap.as_secs_f64(),
        history.double_charges(Time::ZERO),
        history.longest_outage(begin..end).as_secs_f64(),
        recovered.unwrap().saturating_sub(healed).as_secs_f64(),
    );
}

/// PostgreSQL must close a vanished client's sessions to release their row locks. Otherwise, a
/// request that was interrupted midway would keep its key blocked.
#[ignore = "run by `cargo xtask full partitions`"]
#[tokio::test]
async fn postgres_closes_the_sessions_of_a_client_whose_host_has_disappeared() {
    let Some(mut service) = Service::start(Setup::PostgresUnchecked).await else {
        return;
    };
    service.vanish(0).await;

    let server = service.store.postgres().unwrap();
    let address = service.replicas[0].host.address;
    let sessions = format!("SELECT FROM pg_stat_activity WHERE client_addr = '{address}'");
    assert_ne!(
        server.query(&sessions).await,
        [] as [Vec<Option<String>>; 0]
    );

    let have_ended = async || server.query(&sessions).await.is_empty();
    let time = within(Duration::from_secs(60), "the sessions to end", have_ended).await;
    println!("The sessions of a vanished replica ended after {time:.0?}.");
}
