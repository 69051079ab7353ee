//! Tests that a payment's order, receipt and saved result commit together, even if the process is
//! killed at a random moment.

use std::time::Instant;

use distlock::{LockError, LockManager, distributed_lock, postgres};
use harness::postgres::Database;
use harness::process::{Child, emit};
use tokio_postgres::Client;

use super::{client, locks};
use crate::calls::SHORT_TTL;
use crate::fixture::builder;

const ORDERS: i64 = 200;
const KILLS: i64 = 40;
/// Finds orders that were paid more than once, or whose receipt or saved result doesn't match. This
/// must be a single statement, because the server may still commit a killed process's transaction
/// between two statements.
const WRONG: &str =
    "SELECT FROM orders WHERE charged > 1 OR charged <> (SELECT count(*) FROM receipts WHERE receipts.id = orders.id)
    OR charged <> (SELECT count(*) FROM distlock_results WHERE key = 'order:' || orders.id)";

#[distributed_lock(key = "order:<id>", ttl = SHORT_TTL, wait = "60s", idempotent = "24h", skip(client), lease = lease, manager = locks)]
async fn pay(locks: &LockManager, client: &mut Client, id: i64) -> Result<i64, LockError> {
    let transaction = client.transaction().await.unwrap();
    postgres::hold(&transaction, &lease).await?;
    transaction
        .execute(
            "UPDATE orders SET charged = charged + 1 WHERE id = $1",
            &[&id],
        )
        .await
        .unwrap();
    transaction
        .execute("INSERT INTO receipts VALUES ($1)", &[&id])
        .await
        .unwrap();
    postgres::save(&transaction, &lease, &id).await?;
    transaction.commit().await.unwrap();
    Ok(id)
}

/// Runs as a child process: pays orders one after another. The arguments are the URL and the first
/// order.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn pay_orders(arguments: &[&str]) {
    let [url, first] = arguments[..] else {
        panic!("{arguments:?}")
    };
    let (locks, mut client) = (builder(url).build().await.unwrap(), client(url).await);
    emit("starts", "");
    for id in first.parse().unwrap()..=ORDERS {
        assert_eq!(pay(&locks, &mut client, id).await.unwrap(), id);
        emit("paid", id);
    }
}

#[tokio::test]
async fn no_order_is_paid_twice_even_if_processes_are_killed() {
    let database = Database::create().await;
    database
        .run("CREATE TABLE orders (id bigint PRIMARY KEY, charged integer); CREATE TABLE receipts (id bigint)")
        .await;
    database
        .run(&format!(
            "INSERT INTO orders SELECT id, 0 FROM generate_series(1, {ORDERS}) id"
        ))
        .await;
    let (locks, url) = (locks(&database.url()).await, database.url());
    // Let each process pay one order, and then kill it at a random moment while it is paying more.
    let mut random = fastrand::Rng::with_seed(1);
    for kill in (0..KILLS).rev() {
        let child = Child::spawn(
            "postgres: pay orders",
            &[&url, &(1 + kill * ORDERS / KILLS).to_string()],
        )
        .await;
        child.event("starts").await;
        let start = Instant::now();
        child.event("paid").await;
        // Wait for a random time before killing the process.
        tokio::time::sleep(start.elapsed().mul_f64(random.f64() / 2.0)).await;
    }
    let count = async |sql: &str| database.query(sql).await.len();
    let locked = count("SELECT FROM distlock_locks WHERE expires > '-infinity'").await;
    assert!(locked > 0, "no process was killed while it paid");
    assert_eq!(
        count(WRONG).await,
        0,
        "an order was paid twice, or its receipt or result is missing"
    );

    let mut client = client(&url).await;
    for id in 1..=ORDERS {
        assert_eq!(pay(&locks, &mut client, id).await.unwrap(), id);
    }
    assert_eq!(
        count("SELECT FROM orders WHERE charged = 1").await,
        usize::try_from(ORDERS).unwrap()
    );
    assert_eq!(
        count(WRONG).await,
        0,
        "an order was paid twice, or its receipt or result is missing"
    );
}
