//! Tests that the last carton of milk is sold exactly once, and that a rejected order doesn't
//! reduce the stock.

use crate::begin;
use crate::replica::{pool, run};
use crate::scenario::{Call, Scenario};

sample!("transfer-between-two-accounts-3");

scenarios! {
    recipe: sale(call!(buy(1)), call!(buy(2))), on redis and postgres, broken by [];

    flawed_check_then_write: sale(call!(check_then_write(1)), call!(check_then_write(2))), on redis,
        broken by [Disconnect, Pause, LostWrites, TwoStores];
}

const fn sale(holder: Call, rival: Call) -> Scenario {
    Scenario {
        setup: &[
            tables!("transfer-between-two-accounts"),
            "INSERT INTO stock VALUES ('bread', 5), ('milk-3%', 1)",
        ],
        holder,
        rival,
        retry: Some(holder),
        state: "SELECT max(available), min(available), (SELECT count(*) FROM reservations) FROM stock",
        expected: "4 0 1",
        finishes_on_drop: false,
        rival_stops_after: None,
    }
}

async fn buy(order: i64) -> anyhow::Result<()> {
    let skus = ["milk-3%", "bread"].map(str::to_owned).into();
    match reserve(&pool(), order, &skus).await {
        Err(error) if error.to_string() == "milk-3% is sold out" => Ok(()),
        outcome => outcome,
    }
}

#[distributed_lock(key = "stock", global, wait = "1m")]
async fn check_then_write(order: i64) -> anyhow::Result<()> {
    let check = sqlx::query_scalar("SELECT min(available) > 0 FROM stock");
    if check.fetch_one(&pool()).await? {
        run(&format!(
            "UPDATE stock SET available = available - 1; INSERT INTO reservations VALUES ({order})"
        ))
        .await?;
    }
    Ok(())
}
