//! PostgreSQL's advisory locks through `sqlx`. They belong to a connection, and need no renewal.

use sqlx::Postgres;
use sqlx::pool::PoolConnection;
use sqlx::postgres::{PgAdvisoryLock, PgAdvisoryLockGuard, PgPool, PgPoolOptions};

use super::Peer;

#[derive(Clone)]
pub(crate) struct Sqlx(PgPool);

impl Sqlx {
    pub(crate) async fn connect(url: &str) -> Sqlx {
        Sqlx(
            PgPoolOptions::new()
                .max_connections(10)
                .connect(url)
                .await
                .unwrap(),
        )
    }
}

impl Peer for Sqlx {
    type Held = PgAdvisoryLockGuard<PoolConnection<Postgres>>;

    async fn acquire(&self, key: &str) -> Self::Held {
        PgAdvisoryLock::new(key)
            .acquire(self.0.acquire().await.unwrap())
            .await
            .unwrap()
    }

    async fn release(held: Self::Held) {
        held.release_now().await.unwrap();
    }
}
