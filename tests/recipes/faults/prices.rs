//! Tests that a reader sees either the old prices or the new ones, but never a mixture.

use harness::postgres::Database;

use crate::begin;
use crate::replica::{Replica, locks, pool, run};
use crate::scenario::{Call, Scenario};

sample!("read-write-lock-1");

const SETUP: &[&str] = &[
    tables!("read-write-lock"),
    "INSERT INTO prices VALUES (7, 'tea', 10), (7, 'milk', 10)",
    "CREATE TABLE reads (is_consistent BOOLEAN)",
];

const CHANGE: Call = call!(change_prices(&pool(), 7, &[("tea", 20), ("milk", 20)]));

scenarios! {
    recipe: change(CHANGE), on redis and postgres, broken by [];

    flawed_without_transaction: change(call!(change_one_by_one())), on redis,
        broken by [Disconnect, Pause, Crash, LostWrites, TwoStores];
}

const fn change(writer: Call) -> Scenario {
    Scenario {
        setup: SETUP,
        holder: writer,
        rival: call!(read()),
        retry: Some(writer),
        state: "SELECT bool_and(is_consistent), min(cents) FROM reads, prices",
        expected: "t 20",
        finishes_on_drop: false,
        rival_stops_after: None,
    }
}

async fn read() -> anyhow::Result<()> {
    let prices = price_list(&pool(), 7).await?;
    run(&format!(
        "INSERT INTO reads VALUES ({})",
        prices[0].1 == prices[1].1
    ))
    .await
}

#[distributed_lock(key = "prices:7", mode = write, wait = "1m")]
async fn change_one_by_one() -> anyhow::Result<()> {
    run("UPDATE prices SET cents = 20 WHERE sku = 'tea'").await?;
    run("UPDATE prices SET cents = 20 WHERE sku = 'milk'").await
}

#[tokio::test]
async fn a_read_lock_blocks_writers_but_not_other_readers() {
    let database = Database::create().await;
    database.run(&SETUP.join(";")).await;
    let replica = Replica::connect("memory://", &database.url(), "holder").await;

    let reader = locks().lock("prices:7").mode(distlock::Mode::Read);
    let _reader = reader.acquire().await.unwrap();
    replica.call(call!(read())).await.unwrap();

    let refusal = replica.call(CHANGE).await.unwrap_err();
    assert!(refusal.downcast::<distlock::LockError>().unwrap().is_busy());
}
