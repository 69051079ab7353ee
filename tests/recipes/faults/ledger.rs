//! Tests that a job books each sale exactly once.

use crate::begin;
use crate::fees::as_run;
use crate::replica::{count, pool, run, run_job, with_tables};
use crate::scenario::Scenario;

sample!("process-every-new-row-1");

const SETUP: &[&str] = &[
    tables!("process-every-new-row"),
    "INSERT INTO sales VALUES (2, 20), (3, 300)",
];
const TOTAL: &str = "SELECT sum(amount) FROM ledger";

scenarios! {
    recipe: Scenario {
        setup: SETUP,
        holder: call!(as_run(book_sales(&pool()))),
        rival: call!(as_run(book_sales(&pool()))),
        retry: Some(call!(as_run(book_sales(&pool())))),
        state: TOTAL,
        expected: "320",
        finishes_on_drop: false,
        rival_stops_after: None,
    }, on redis, broken by [];
}

#[tokio::test]
async fn a_sale_that_commits_after_a_later_one_is_booked_by_the_next_run() {
    with_tables(SETUP, async {
        run_job("bookkeeping", bookkeeping(pool())).await;
        run("INSERT INTO sales VALUES (1, 1)").await.unwrap();
        book_sales(&pool()).await.unwrap();
        assert_eq!(count("ledger").await, 3);
    })
    .await;
}
