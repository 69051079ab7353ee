//! Tests that no price change is lost when the leader changes, and that a former leader doesn't
//! restore an old price.
//!
//! The scenarios run the leader's task under a plain lock, because `lead` waits for one second
//! before it starts the task.

use harness::eventually::{SOON, eventually, soon};
use harness::postgres::Database;

use crate::replica::{Replica, locks, pool, run};
use crate::scenario::{Call, Scenario};
use crate::store::Store;
use crate::{TakenOver, begin_fenced};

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
    let ended = apply_changes(&pool(), &lease).await;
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

/// Starts an instance of the service, and runs `sql` after the usual setup.
async fn start(sql: &str) -> (Store, Database, Replica) {
    let (store, database) = (Store::redis().await, Database::create().await);
    database.run(&SETUP.join(";")).await;
    database.run(sql).await;
    let replica = Replica::connect(&store.url("first"), &database.url(), "holder").await;
    (store, database, replica)
}

/// Runs the leader until the price is 20, and then shuts down. Panics if the leader exits earlier.
async fn lead_until_the_last_change(database: &Database) {
    let is_applied = async || {
        let rows = database.query("SELECT 1 FROM prices WHERE cents = 20");
        !rows.await.is_empty()
    };
    let mut leader = std::pin::pin!(lead_prices(locks(), pool()));
    tokio::select! {
        ended = &mut leader => panic!("the leader has exited: {ended:?}"),
        _ = eventually("the last change", is_applied) => {}
    }

    let locks = locks();
    tokio::join!(leader, locks.shutdown(SOON)).0.unwrap();
}

#[tokio::test]
async fn an_invalid_price_change_goes_to_the_dead_letter_table() {
    let (_store, database, _replica) = start(
        "CREATE TABLE dead_letters (id BIGINT);
         INSERT INTO queue VALUES (2, 'tea', -1), (3, 'tea', 20)",
    )
    .await;

    lead_until_the_last_change(&database).await;
    let dead_letters = database.query("SELECT id FROM dead_letters").await;
    assert_eq!(dead_letters, [[Some("2".to_owned())]]);
}

#[tokio::test]
async fn the_leader_retries_a_write_after_a_database_error() {
    // Make only the first write fail. The trigger counts writes with a sequence, because sequences
    // aren't affected by a rollback.
    let (_store, database, _replica) = start(
        "UPDATE queue SET cents = 20;
         CREATE SEQUENCE writes;
         CREATE FUNCTION fail_once() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             IF nextval('writes') = 1 THEN RAISE disk_full; END IF;
             RETURN NEW;
         END $$;
         CREATE TRIGGER fail_once BEFORE INSERT ON prices FOR EACH ROW EXECUTE FUNCTION fail_once()",
    )
    .await;

    lead_until_the_last_change(&database).await;
}

#[tokio::test]
async fn the_leader_stops_when_the_database_rejects_its_fencing_token() {
    let later_leader = format!("INSERT INTO fences VALUES ('prices', {})", i64::MAX);
    let (_store, database, _replica) = start(&later_leader).await;

    let ended = soon("the leader's exit", lead_prices(locks(), pool())).await;
    assert!(ended.unwrap_err().is::<TakenOver>());
    assert_eq!(database.query(STATE).await, [] as [Vec<Option<String>>; 0]);
}

mod queue {
    use crate::replica::{pool, run};

    pub(super) struct Change {
        pub(super) id: i64,
        pub(super) sku: String,
        pub(super) cents: i64,
    }

    /// An error that makes `apply_changes` return when the queue is empty. A real queue would wait
    /// for the next change instead.
    #[derive(Debug, thiserror::Error)]
    #[error("the queue is empty")]
    pub(super) struct Empty;

    pub(super) async fn peek() -> anyhow::Result<Change> {
        let oldest = sqlx::query_as("SELECT id, sku, cents FROM queue ORDER BY id LIMIT 1");
        let (id, sku, cents) = oldest.fetch_optional(&pool()).await?.ok_or(Empty)?;
        Ok(Change { id, sku, cents })
    }

    pub(super) async fn dead_letter(change: &Change, _: &anyhow::Error) -> anyhow::Result<()> {
        run(&format!("INSERT INTO dead_letters VALUES ({})", change.id)).await
    }

    pub(super) async fn remove(id: i64) -> anyhow::Result<()> {
        run(&format!("DELETE FROM queue WHERE id = {id}")).await
    }
}
