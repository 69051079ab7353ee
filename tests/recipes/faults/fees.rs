//! Tests that a job bills each day exactly once, and that a repeated run succeeds.
//!
//! The scenarios call the job's function under a plain lock instead of using the scheduler, so that
//! they control when a run is repeated.

use harness::eventually::{SOON, eventually};
use harness::postgres::Database;

use crate::begin;
use crate::replica::{Replica, locks, pool, run};
use crate::scenario::{Call, Scenario};
use crate::store::Store;

sample!("cron-jobs-2");

const SETUP: &[&str] = &[tables!("cron-jobs"), "INSERT INTO accounts VALUES (1, 100)"];
const BALANCE: &str = "SELECT balance FROM accounts";
const PLAIN_INSERT: &str =
    "INSERT INTO billed_days VALUES (0); UPDATE accounts SET balance = balance - 10";

scenarios! {
    recipe: job(call!(as_run(charge_fees(&pool(), UNIX_EPOCH)))), on redis and postgres, broken by [];

    flawed_plain_insert: job(call!(as_run(run(PLAIN_INSERT)))), on redis,
        broken by [Disconnect, Crash, TwoStores];
}

const fn job(run: Call) -> Scenario {
    Scenario {
        setup: SETUP,
        holder: run,
        rival: run,
        retry: Some(run),
        state: BALANCE,
        expected: "90",
        finishes_on_drop: false,
        rival_stops_after: None,
    }
}

/// Imitates the scheduler by running the `body` future, unless an earlier run of the job has
/// already saved its outcome.
pub(crate) async fn as_run(body: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    locks()
        .lock("fees")
        .wait(SOON)
        .idempotent(60 * SOON)
        .name("fees")
        .run(body)
        .await
}

#[tokio::test]
async fn the_scheduled_job_charges_the_fee_when_it_is_triggered() {
    let (store, database) = (Store::redis().await, Database::create().await);
    database.run(&SETUP.join(";")).await;
    let _replica = Replica::connect(&store.url("first"), &database.url(), "holder").await;

    let _job = locks().spawn_job(daily_fees(pool()));
    eventually("the job", async || {
        locks().job_status("fees").await.unwrap().is_some()
    })
    .await;
    locks().trigger_job("fees").await.unwrap();

    let is_billed = async || database.query(BALANCE).await == [[Some("90".to_owned())]];
    eventually("the fee", is_billed).await;
}
