//! Tests that no order is charged twice during failovers of a real Patroni cluster. Each test runs
//! twice: once with all hosts listed in the URL, and once through a load balancer.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use distlock::{LockError, LockManager, once};
use harness::eventually::eventually;
use harness::postgres::{Node, Patroni, query_at};
use rstest::rstest;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::fixture::builder;

/// How often a new order arrives. Every instance of the service receives the same orders.
const ORDER_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy)]
enum Route {
    Listed,
    Haproxy,
}

#[rstest]
#[ignore = "run by `cargo xtask full patroni`"]
#[tokio::test]
async fn clients_follow_a_switchover(#[values(Route::Listed, Route::Haproxy)] route: Route) {
    let cluster = Patroni::start().await;
    let mut shop = Shop::open(&cluster, route).await;

    for _ in 0..2 {
        cluster.switch_over().await;
        cluster.until_healthy().await;
        shop.expect_payments(&cluster).await;
    }
}

#[rstest]
#[ignore = "run by `cargo xtask full patroni`"]
#[tokio::test]
async fn clients_follow_the_failover_after_the_primary_crashes(
    #[values(Route::Listed, Route::Haproxy)] route: Route,
) {
    let mut cluster = Patroni::start().await;
    let mut shop = Shop::open(&cluster, route).await;

    let former = cluster.find("primary").await;
    cluster.node(former).crash();
    shop.expect_payments(&cluster).await;

    cluster.revive(former).await;
    cluster.until_healthy().await;
    shop.expect_payments(&cluster).await;
}

#[rstest]
#[ignore = "run by `cargo xtask full patroni`"]
#[tokio::test]
async fn clients_stop_using_a_primary_whose_patroni_agent_has_died(
    #[values(Route::Listed, Route::Haproxy)] route: Route,
) {
    let mut cluster = Patroni::start().await;
    let mut shop = Shop::open(&cluster, route).await;

    let former = cluster.find("primary").await;
    cluster.node(former).agent.kill();
    shop.expect_payments(&cluster).await;
    assert!(cluster.node(former).is_writable().await);

    cluster.revive(former).await;
    cluster.until_healthy().await;
    shop.expect_payments(&cluster).await;
}

#[rstest]
#[ignore = "run by `cargo xtask full patroni`"]
#[tokio::test]
async fn clients_do_not_follow_a_manual_promotion(
    #[values(Route::Listed, Route::Haproxy)] route: Route,
) {
    let cluster = Patroni::start().await;
    let mut shop = Shop::open(&cluster, route).await;

    // Pause the Patroni agent, so that every lock manager sees the promoted server before the agent
    // demotes it again.
    let stray = cluster.node(cluster.find("async").await);
    stray.agent.freeze();
    query_at(&stray.url(), "SELECT pg_promote()").await.unwrap();
    sleep(Duration::from_secs(12)).await;
    assert!(stray.is_writable().await);

    stray.agent.thaw();
    stray.until_role("replica").await;
    shop.expect_payments(&cluster).await;
}

/// A service with several instances. Each instance has its own lock manager, and submits every
/// order several times.
struct Shop {
    url: String,
    opened: Instant,
    replicas: Vec<LockManager>,
    tasks: JoinSet<()>,
    charges: Charges,
}

/// A log of every charge, by order number. It stands in for a payment provider that doesn't support
/// idempotency keys.
type Charges = Arc<Mutex<Vec<u128>>>;

impl Shop {
    async fn open(cluster: &Patroni, route: Route) -> Shop {
        let primary = cluster.node(cluster.find("primary").await);
        let tables = distlock::postgres::migration("public");
        let user = "CREATE ROLE app LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO app";
        query_at(&primary.url(), &tables).await.unwrap();
        query_at(&primary.url(), user).await.unwrap();

        let hosts = match route {
            Route::Listed => cluster.hosts(),
            Route::Haproxy => cluster.haproxy(),
        };
        let mut shop = Shop {
            url: format!("postgres://app@{hosts}/postgres"),
            opened: Instant::now(),
            replicas: Vec::new(),
            tasks: JoinSet::new(),
            charges: Charges::default(),
        };
        shop.add_replica();
        shop.expect_payments(cluster).await;
        shop
    }

    fn add_replica(&mut self) {
        let builder = builder(&self.url).command_timeout(Duration::from_secs(3));
        let locks = builder.build_lazy().unwrap();
        self.replicas.push(locks.clone());

        let (opened, charges) = (self.opened, self.charges.clone());
        self.tasks.spawn(async move {
            loop {
                let newest = opened.elapsed().as_millis() / ORDER_INTERVAL.as_millis();
                for order in [newest, newest.saturating_sub(12)] {
                    // Ignore errors, because calls may fail during a failover.
                    let _ = pay(&locks, order, &charges).await;
                }
                sleep(ORDER_INTERVAL).await;
            }
        });
    }

    /// Checks that all service instances, including a newly started one, use Patroni's current
    /// primary. Then retries every order so far, and checks that none is charged twice.
    async fn expect_payments(&mut self, cluster: &Patroni) {
        let primary = cluster.node(cluster.find("primary").await);
        self.add_replica();
        for locks in &self.replicas {
            eventually("a lock on the primary", || locks_on(locks, primary)).await;
        }

        let charges = || self.charges.lock().unwrap().clone();
        let earlier = charges();
        eventually("payments", async || charges().len() > earlier.len() + 20).await;
        for order in earlier {
            // Ignore errors, because an order whose payment was interrupted is in doubt.
            let _ = pay(&self.replicas[0], order, &self.charges).await;
        }

        let mut orders = charges();
        orders.sort_unstable();
        let doubles = orders.windows(2).filter(|pair| pair[0] == pair[1]);
        assert_eq!(doubles.count(), 0, "orders were charged twice");
    }
}

#[once(key = "order:<order>", manager = locks, skip(charges), wait = "1s", idempotent = "24h")]
async fn pay(locks: &LockManager, order: u128, charges: &Charges) -> Result<(), LockError> {
    charges.lock().unwrap().push(order);
    sleep(Duration::from_millis(20)).await;
    Ok(())
}

/// Returns whether a new lock is granted, and is stored on this node.
async fn locks_on(locks: &LockManager, node: &Node) -> bool {
    let key = uuid::Uuid::new_v4().to_string();
    let Ok(_guard) = locks.lock(&key).acquire().await else {
        return false;
    };

    let row = format!("SELECT FROM distlock_locks WHERE key = '{key}' AND NOT pg_is_in_recovery()");
    let rows = query_at(&node.url(), &row).await;
    rows.is_ok_and(|rows| !rows.is_empty())
}
