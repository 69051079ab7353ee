//! Tests the service when the database goes down or hangs.

use futures_util::future::join_all;
use sqlx::Connection as _;

use crate::harness::{Gate, Kind, Reply, World};

const PROVIDER: &str = "--delay 10ms --failure-rate 0";

#[tokio::test]
async fn a_database_failure_during_a_payment_returns_503() {
    let world = World::new(Kind::Servers, PROVIDER).await;
    let customer = world.serve("").await;
    let order = customer.order(1_200).await;
    let gate = Gate::close(&world.database()).await;
    let cut_off = async {
        gate.is_waited_at().await;
        gate.cut_off().await;
    };
    let (reply, ()) = tokio::join!(customer.pay(&order), cut_off);
    assert_eq!(
        (reply.status, reply.body["kind"].as_str()),
        (503, Some("database")),
        "{reply:?}"
    );
    gate.open().await;
    assert_eq!(customer.pay_at_last(&order).await.status, 200);
    assert_eq!(world.charges(&order).await, 1);
}

#[tokio::test]
async fn a_cancelled_payment_does_not_block_the_order() {
    let world = World::new(Kind::Servers, PROVIDER).await;
    let customer = world
        .serve("--ttl 1s --wait 1s --provider-timeout 1s --settle-after 10s")
        .await;
    let order = customer.order(1_200).await;
    let gate = Gate::close(&world.database()).await;
    assert_is_503(&customer.pay_until(&order, "lost").await, "lost");
    gate.open().await;
    let again = customer.pay_at_last(&order).await;
    assert_eq!(
        (again.status, world.charges(&order).await),
        (200, 1),
        "{again:?}"
    );
}

/// While the database hangs, the first requests time out and are cancelled. The remaining requests
/// fail sooner, because they can't get a database connection.
#[tokio::test]
async fn requests_return_503_and_release_their_lock_when_the_database_hangs() {
    let world = World::new(Kind::Servers, PROVIDER).await;
    let flags = "--ttl 1s --wait 1s --provider-timeout 500ms";
    // Use two instances, so that the reads don't take the connections that the payment needs.
    let (customer, reader) = tokio::join!(world.serve(flags), world.serve(flags));
    let order = customer.order(1_200).await;
    let hanging = Hanging::begin(&world.database()).await;

    let path = format!("/orders/{order}");
    let reads = join_all((0..12).map(|_| reader.get(&path)));
    let (payment, reads) = tokio::join!(customer.pay_until(&order, "timed_out"), reads);
    assert_is_503(&payment, "timed_out");
    for reply in &reads {
        assert_is_503(
            reply,
            if reply.body["kind"] == "database" {
                "database"
            } else {
                "timed_out"
            },
        );
    }
    let turned_away = reads
        .iter()
        .filter(|reply| reply.body["kind"] == "database")
        .count();
    assert!(
        (1..12).contains(&turned_away),
        "all or none found a connection: {reads:?}"
    );

    hanging.end().await;
    assert_eq!(customer.pay_at_last(&order).await.status, 200);
    assert_eq!(world.charges(&order).await, 1);
}

fn assert_is_503(reply: &Reply, kind: &str) {
    assert_eq!(
        (reply.status, reply.body["kind"].as_str()),
        (503, Some(kind)),
        "{reply:?}"
    );
}

/// Blocks all statements on the `orders` table until `end` is called.
struct Hanging(sqlx::AnyConnection);

impl Hanging {
    async fn begin(database: &str) -> Hanging {
        let mut connection = sqlx::AnyConnection::connect(database).await.unwrap();
        let lock = "BEGIN; LOCK TABLE orders IN ACCESS EXCLUSIVE MODE";
        sqlx::raw_sql(lock).execute(&mut connection).await.unwrap();
        Hanging(connection)
    }

    async fn end(mut self) {
        sqlx::raw_sql("ROLLBACK")
            .execute(&mut self.0)
            .await
            .unwrap();
    }
}
