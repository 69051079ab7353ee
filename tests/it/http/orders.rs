//! Tests handlers behind `FinishLayer` that commit a PostgreSQL transaction after a locked call.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::routing::post;
use distlock::http::FinishLayer;
use distlock::{LockManager, distributed_lock};
use futures_util::future::try_join_all;
use harness::postgres::Database;
use rstest::rstest;
use sqlx::{PgConnection, PgPool};
use tokio::sync::{Semaphore, watch};
use tower::ServiceExt;

use crate::fixture::{LONG, builder};

struct Shop {
    locks: LockManager,
    pool: PgPool,
    /// The step at which the handler waits until its client has left.
    slow_step: &'static str,
    arrivals: Semaphore,
    has_left: watch::Sender<bool>,
}

impl Shop {
    async fn open(database: &Database, slow_step: &'static str) -> Arc<Shop> {
        let tables = "CREATE TABLE orders (id int); CREATE TABLE stock AS SELECT 10 AS items";
        database.run(tables).await;

        Arc::new(Shop {
            locks: builder(database.url()).migrate(true).build().await.unwrap(),
            pool: PgPool::connect(&database.url()).await.unwrap(),
            slow_step,
            arrivals: Semaphore::new(0),
            has_left: watch::Sender::new(false),
        })
    }

    async fn reach(&self, step: &str) {
        if step == self.slow_step {
            self.arrivals.add_permits(1);
            self.has_left.subscribe().wait_for(|it| *it).await.unwrap();
        }
    }

    #[distributed_lock(key = "order:<id>", wait = LONG, idempotent = "1h", skip(self, db), manager = self.locks)]
    async fn place(&self, db: &mut PgConnection, id: i32) -> anyhow::Result<()> {
        let insert = sqlx::query("INSERT INTO orders VALUES ($1)").bind(id);
        insert.execute(db).await?;
        self.reach("function").await;
        Ok(())
    }

    #[distributed_lock(key = "cart:<id>", ttl = "1h", manager = self.locks)]
    async fn reserve(&self, db: &mut PgConnection, id: i32) -> anyhow::Result<()> {
        self.reach("function").await;
        let update = sqlx::query("UPDATE stock SET items = items - 1");
        update.execute(db).await?;
        Ok(())
    }

    /// Sends a request, and drops it once this many of its branches have reached the slow step.
    async fn hang_up(self: &Arc<Self>, path: &str, branches: u32) {
        let app = Router::new()
            .route("/order", post(order))
            .route("/reserve", post(reserve_twice))
            .layer(FinishLayer::new())
            .with_state(self.clone());

        tokio::select! {
            _ = app.oneshot(Request::post(path).body(Body::empty()).unwrap()) => unreachable!(),
            _ = self.arrivals.acquire_many(branches) => {}
        }
        self.has_left.send_replace(true);
    }
}

async fn order(State(shop): State<Arc<Shop>>) {
    let mut transaction = shop.pool.begin().await.unwrap();
    shop.place(&mut transaction, 1).await.unwrap();
    shop.reach("commit").await;
    transaction.commit().await.unwrap();
}

async fn reserve_twice(State(shop): State<Arc<Shop>>) {
    let reserve = async |id| {
        let mut transaction = shop.pool.begin().await?;
        shop.reserve(&mut transaction, id).await?;
        anyhow::Ok(transaction.commit().await?)
    };
    try_join_all([reserve(1), reserve(2)]).await.unwrap();
}

#[rstest]
#[tokio::test]
async fn an_order_with_a_saved_result_is_committed(
    #[values("function", "commit")] step: &'static str,
) {
    let database = Database::create().await;
    let shop = Shop::open(&database, step).await;

    shop.hang_up("/order", 1).await;
    shop.locks.shutdown(LONG).await;

    assert_eq!(
        database.query("SELECT FROM distlock_results").await.len(),
        1
    );
    assert_eq!(database.query("SELECT FROM orders").await.len(), 1);
}

/// If the first call didn't return, its transaction would block the second one for a whole `ttl`.
#[tokio::test]
async fn two_transactions_that_update_one_row_do_not_block_each_other() {
    let database = Database::create().await;
    let shop = Shop::open(&database, "function").await;

    shop.hang_up("/reserve", 2).await;
    shop.locks.shutdown(LONG).await;

    let committed = database.query("SELECT FROM stock WHERE items < 10").await;
    assert_eq!(committed.len(), 1);
}
