//! The leaders lose no price change, and a former leader doesn't restore an old price.
//!
//! The scenarios run the leader's task under a plain lock, because `lead` first waits for a second.

use harness::eventually::SOON;
use harness::postgres::Database;

use crate::begin_fenced;
use crate::replica::{Replica, locks, pool, run};
use crate::scenario::{Call, Scenario};
use crate::store::Store;

sample!("reject-a-former-leaders-writes-1");

const SETUP: &[&str] = &[
    tables!("reject-a-former-leaders-writes"),
    tables!("fencing-tokens"),
    "CREATE TABLE queue (id BIGINT, sku TEXT, cents BIGINT); INSERT INTO queue VALUES (1, 'tea', 10)",
];

const STATE: &str = "SELECT sku, cents FROM prices";

scenarios! {
    recipe: leaders(call!(fenced()), call!(fenced())), on redis and postgres, broken by [];
    newer_price: Scenario {
        expected: "tea 20",
        ..leaders(call!(fenced()), call!(after_a_change(fenced())))
    }, on redis and postgres, broken by [];

    flawed_early_removal: leaders(call!(unfenced()), call!(unfenced())), on redis, broken by [Disconnect, Crash];
    flawed_without_fence: Scenario {
        expected: "tea 20",
        ..leaders(call!(unfenced()), call!(after_a_change(unfenced())))
    }, on redis, broken by [Disconnect, Pause, LostWrites, TwoStores];
}

const fn leaders(holder: Call, rival: Call) -> Scenario {
    Scenario {
        setup: SETUP,
        holder,
        rival,
        retry: None,
        state: STATE,
        expected: "tea 10",
        finishes_on_drop: false,
        rival_stops_after: None,
    }
}

async fn after_a_change(leader: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    run("INSERT INTO queue VALUES (2, 'tea', 20)").await?;
    leader.await
}

#[distlock::distributed_lock(key = "prices", wait = "1m", lease = lease, fencing_token = _token)]
async fn fenced() -> anyhow::Result<()> {
    let ended = apply_changes(&pool(), lease.clone()).await;
    ended.unwrap_err().downcast::<queue::Empty>().map(drop)
}

#[distlock::distributed_lock(key = "prices", wait = "1m")]
async fn unfenced() -> anyhow::Result<()> {
    while let Ok(change) = queue::peek().await {
        queue::remove(change.id).await?;
        let sql = "INSERT INTO prices VALUES ($1, $2) ON CONFLICT (sku) DO UPDATE SET cents = $2";
        sqlx::query(sql)
            .bind(change.sku)
            .bind(change.cents)
            .execute(&pool())
            .await?;
    }
    Ok(())
}

#[tokio::test]
async fn lead_passes_a_token_to_the_task() {
    let (store, database) = (Store::redis().await, Database::create().await);
    database.run(&SETUP.join(";")).await;
    let _replica = Replica::connect(&store.url("first"), &database.url(), "holder").await;

    let ended = tokio::time::timeout(SOON, lead_prices(locks(), pool())).await;
    assert!(ended.unwrap().unwrap_err().is::<queue::Empty>());
    assert_eq!(database.query(STATE).await[0][1].as_deref(), Some("10"));
}

mod queue {
    use crate::replica::{pool, run};

    pub(super) struct Change {
        pub(super) id: i64,
        pub(super) sku: String,
        pub(super) cents: i64,
    }

    /// Ends the leader's task, where a real queue would wait for the next change.
    #[derive(Debug, thiserror::Error)]
    #[error("the queue is empty")]
    pub(super) struct Empty;

    pub(super) async fn peek() -> anyhow::Result<Change> {
        let oldest = sqlx::query_as("SELECT id, sku, cents FROM queue ORDER BY id LIMIT 1");
        let (id, sku, cents) = oldest.fetch_optional(&pool()).await?.ok_or(Empty)?;
        Ok(Change { id, sku, cents })
    }

    pub(super) async fn remove(id: i64) -> anyhow::Result<()> {
        run(&format!("DELETE FROM queue WHERE id = {id}")).await
    }
}
