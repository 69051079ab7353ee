//! Tests the example that pays in a single transaction.

#[path = "../../../examples/order_service/examples/transaction.rs"]
mod example;

use harness::postgres::Database;

#[tokio::test]
async fn three_requests_for_the_same_order_create_only_one_payment() {
    let database = Database::create().await;
    let receipts = example::tap_three_times(&database.url()).await.unwrap();
    assert_eq!(receipts, ["receipt 1"; 3]);
    let rows: i64 = sqlx::query_scalar("SELECT count(*) FROM receipts")
        .fetch_one(&sqlx::PgPool::connect(&database.url()).await.unwrap())
        .await
        .unwrap();
    assert_eq!(rows, 1);
}
