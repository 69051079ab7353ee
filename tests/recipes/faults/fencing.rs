//! Tests that every withdrawal that the database accepts is reflected in the balance.

use distlock::distributed_lock;
use harness::postgres::Database;

use crate::replica::{Replica, pool};
use crate::scenario::{Call, Scenario};
use crate::store::Store;

sample!("fencing-tokens-1");

const SETUP: &[&str] = &[
    tables!("fencing-tokens"),
    "INSERT INTO wallets VALUES (1, 100)",
    include_str!("writes.sql"),
    "CREATE TRIGGER record AFTER UPDATE OF balance ON wallets FOR EACH ROW EXECUTE FUNCTION record()",
];

const WITHDRAW: Scenario = withdrawals(call!(withdraw(&pool(), 1, 10)));

scenarios! {
    late_write_after_the_next_read: WITHDRAW, on redis and postgres, broken by [];
    late_write_after_the_next_write: Scenario { rival_stops_after: None, ..WITHDRAW }, on redis and postgres,
        broken by [];

    flawed_unfenced_read: withdrawals(call!(fence_only_the_write())), on redis,
        broken by [Disconnect, Pause, LostWrites, TwoStores];
}

const fn withdrawals(withdraw: Call) -> Scenario {
    Scenario {
        setup: SETUP,
        holder: withdraw,
        rival: withdraw,
        retry: None,
        state: "SELECT balance + 10 * (SELECT count(*) FROM writes) FROM wallets WHERE balance < 100",
        expected: "100",
        finishes_on_drop: false,
        rival_stops_after: Some(1),
    }
}

#[distributed_lock(key = "wallet:1", wait = "1m", fencing_token = token)]
async fn fence_only_the_write() -> anyhow::Result<()> {
    let read = sqlx::query_scalar("SELECT balance FROM wallets");
    let balance: i64 = read.fetch_one(&pool()).await?;

    let write = sqlx::query("UPDATE wallets SET balance = $1, fence = $2 WHERE fence <= $2");
    let written = write
        .bind(balance - 10)
        .bind(i64::from(token))
        .execute(&pool())
        .await?;
    anyhow::ensure!(written.rows_affected() == 1, "a later holder has written");
    Ok(())
}

#[tokio::test]
async fn the_lease_returns_the_latest_fencing_token_after_a_nested_call() {
    #[distributed_lock(key = "wallet:1", fencing_token = token, lease = lease)]
    async fn outer() -> anyhow::Result<()> {
        inner().await?;
        assert!(!store_token(token).await?);
        assert!(store_token(lease.fencing_token().unwrap()).await?);
        Ok(())
    }

    #[distributed_lock(keys = ["wallet:1", "wallet:2"], fencing_token = token)]
    async fn inner() -> anyhow::Result<bool> {
        store_token(token).await
    }

    async fn store_token(token: distlock::FencingToken) -> anyhow::Result<bool> {
        let update = sqlx::query("UPDATE wallets SET fence = $1 WHERE fence <= $1");
        Ok(update
            .bind(i64::from(token))
            .execute(&pool())
            .await?
            .rows_affected()
            == 1)
    }

    let (store, database) = (Store::redis().await, Database::create().await);
    database.run(&SETUP.join(";")).await;
    let replica = Replica::connect(&store.url("first"), &database.url(), "holder").await;
    replica.call(call!(outer())).await.unwrap();
}

#[allow(dead_code, reason = "the test calls the example without its `main`")]
mod in_redis {
    sample!("fenced_writes");

    #[tokio::test]
    async fn a_stale_write_is_rejected_after_the_new_holder_reads_the_balance() {
        let server = harness::server::Server::start().await;
        deposit_twice(&server.url()).await.unwrap();
        assert_eq!(server.get(BALANCE).await.unwrap(), "20");
    }
}
