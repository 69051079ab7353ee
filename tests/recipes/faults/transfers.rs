//! Tests that each transfer moves its money exactly once, and that no account is overdrawn.

use std::time::Instant;

use distlock::distributed_lock;
use harness::postgres::Database;
use harness::process::Child;
use harness::proxy::{Trip, Way};

use crate::begin;
use crate::replica::{Replica, count, locks, pool, reset, with_tables};
use crate::scenario::{Call, Scenario};
use crate::store::Store;

sample!("transfer-between-two-accounts-1");
sample!("transfer-between-two-accounts-2");

const SETUP: &[&str] = &[
    tables!("transfer-between-two-accounts"),
    "INSERT INTO accounts VALUES (1, 100), (2, 100), (3, 100)",
];

scenarios! {
    recipe: competing(
        call!(transfer(&pool(), "a", 1, 2, 100)),
        call!(unless_overdrawn(transfer(&pool(), "b", 1, 3, 100))),
    ), on redis and postgres, broken by [];
    retries: repeated(call!(transfer(&pool(), "a", 1, 2, 10))), on redis and postgres, broken by [];
    busy_account: competing(
        call!(pay_merchant(&pool(), "a", 1, 2, 100)),
        call!(unless_overdrawn(pay_merchant(&pool(), "b", 1, 3, 100))),
    ), on redis, broken by [];
    without_locks: competing(
        call!(move_money(&pool(), "a", 1, 2, 100)),
        call!(unless_overdrawn(move_money(&pool(), "b", 1, 3, 100))),
    ), on redis, broken by [];
    retries_without_locks: repeated(call!(move_money(&pool(), "a", 1, 2, 10))), on redis, broken by [];

    flawed_plain_read: competing(
        call!(read_then_write(1, 2, 100)),
        call!(unless_overdrawn(read_then_write(1, 3, 100))),
    ), on redis, broken by [Disconnect, Pause, LostWrites, TwoStores];
    flawed_saved_result: repeated(call!(rely_on_the_saved_result())), on redis,
        broken by [Disconnect, Pause, Crash, LostWrites, TwoStores];

    // The manual says that only sqlx 0.8.4 to 0.9.0 need the task.
    plain_begin: repeated(call!(begin_without_a_task())), on redis, broken by [];
}

#[tokio::test]
async fn invalid_or_unfunded_transfers_move_no_money() {
    with_tables(SETUP, async {
        for (to, cents, reason) in [
            (2, 101, "insufficient funds"),
            (2, -1, "must be positive"),
            (1, 1, "two different accounts"),
            (4, 1, "accounts that exist"),
        ] {
            let error = transfer(&pool(), "a", 1, to, cents).await.unwrap_err();
            assert!(error.to_string().contains(reason), "{error}");
        }
        assert_eq!(count("accounts WHERE balance = 100").await, 3);

        transfer(&pool(), "a", 1, 2, 100).await.unwrap();
        assert_eq!(count("accounts WHERE balance = 200").await, 1);
    })
    .await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_crash_delays_only_the_transfers_that_lock_the_busy_account() {
    let (store, database) = (Store::redis().await, Database::create().await);
    database.run(&reset(SETUP)).await;
    let _replica = Replica::connect(&store.url("first"), &database.url(), "rival").await;

    // Kill a process that holds both the merchant's lock and its row.
    let gate = database.proxy().await;
    gate.arm("UPDATE accounts", 0, Trip::Hold(Way::Requests));
    let role = concat!(module_path!(), "::busy_account");
    let holder = Child::spawn(role, &[&store.url("first"), &gate.url()]).await;
    gate.tripped(1).await;
    holder.kill();
    gate.reset();

    let (killed, database) = (Instant::now(), pool());
    move_money(&database, "b", 3, 2, 10).await.unwrap();
    println!("without the lock: {:.2?}", killed.elapsed());
    assert!(locks().status("merchant:2").await.unwrap().is_held());

    let payment = pay_merchant(&database, "c", 3, 2, 10);
    locks().scope(payment).await.unwrap();
    println!("with the lock: {:.2?}", killed.elapsed());
    assert_eq!(count("accounts WHERE balance = 120").await, 1);
}

/// Returns a scenario in which two transfers each try to empty the first account. Exactly one of
/// them must succeed.
const fn competing(holder: Call, rival: Call) -> Scenario {
    Scenario {
        rival,
        retry: None,
        expected: "0 100 200",
        ..repeated(holder)
    }
}

const fn repeated(transfer: Call) -> Scenario {
    Scenario {
        setup: SETUP,
        holder: transfer,
        rival: transfer,
        retry: Some(transfer),
        state: "SELECT balance FROM accounts ORDER BY id > 1, balance",
        expected: "90 100 110",
        finishes_on_drop: false,
        rival_stops_after: None,
    }
}

async fn unless_overdrawn(
    transfer: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    match transfer.await {
        Err(error) if error.to_string() == "insufficient funds" => Ok(()),
        outcome => outcome,
    }
}

#[distributed_lock(keys = ["account:<from>", "account:<to>"], wait = "1m")]
async fn read_then_write(from: i64, to: i64, cents: i64) -> anyhow::Result<()> {
    let mut transaction = begin(&pool()).await?;
    let select = query_as("SELECT id, balance FROM accounts WHERE id IN ($1, $2) ORDER BY id");
    let accounts: Vec<(i64, i64)> = select
        .bind(from)
        .bind(to)
        .fetch_all(&mut *transaction)
        .await?;

    for (id, balance) in accounts {
        let balance = balance + if id == from { -cents } else { cents };
        anyhow::ensure!(balance >= 0, "insufficient funds");
        let update = query("UPDATE accounts SET balance = $1 WHERE id = $2");
        update
            .bind(balance)
            .bind(id)
            .execute(&mut *transaction)
            .await?;
    }
    Ok(transaction.commit().await?)
}

#[distributed_lock(key = "transfer:a", idempotent = "24h", wait = "1m", on_drop = cancel)]
async fn rely_on_the_saved_result() -> anyhow::Result<()> {
    read_then_write(1, 2, 10).await
}

/// Uses sqlx's own `begin`, which is cancel safe in the version that we test with.
async fn begin_without_a_task() -> anyhow::Result<()> {
    let mut transaction = pool().begin().await?;
    let update = query("UPDATE accounts SET balance = 80 + 10 * id");
    update.execute(&mut *transaction).await?;
    Ok(transaction.commit().await?)
}
