//! Jobs as ShedLock runs them: one request takes a lock, and one shortens it after the run.

use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{Client, cmd};
use sqlx::postgres::{PgPool, PgPoolOptions};

use super::{Starts, next_due, sleep_until};

/// The connections to PostgreSQL that all replicas have together.
const MAX_CONNECTIONS: usize = 20;

const LOCK_AT_MOST: Duration = Duration::from_secs(30);

/// The connection of one replica.
#[derive(Clone)]
pub(super) enum ByHand {
    Redis(MultiplexedConnection),
    Postgres(PgPool),
}

impl ByHand {
    pub(super) async fn connect(url: &str, jobs: usize, replicas: usize) -> ByHand {
        if url.starts_with("redis") {
            let client = Client::open(url).unwrap();
            let config = redis::AsyncConnectionConfig::new().set_response_timeout(None);
            let connection = client.get_multiplexed_async_connection_with_config(&config);
            return ByHand::Redis(connection.await.unwrap());
        }
        let connections = u32::try_from(MAX_CONNECTIONS / replicas).unwrap();
        let options = PgPoolOptions::new().max_connections(connections);
        let options = options
            .test_before_acquire(false)
            .acquire_timeout(10 * LOCK_AT_MOST);
        let pool = options.connect(url).await.unwrap();
        let table =
            "CREATE TABLE IF NOT EXISTS by_hand (job bigint PRIMARY KEY, until timestamptz)";
        sqlx::query(table).execute(&pool).await.unwrap();
        let rows =
            "INSERT INTO by_hand SELECT generate_series(0, $1), now() ON CONFLICT DO NOTHING";
        let rows = sqlx::query(rows).bind(i64::try_from(jobs).unwrap());
        rows.execute(&pool).await.unwrap();
        ByHand::Postgres(pool)
    }

    /// Runs one job. Its due times are halfway between distlock's, so the two take turns.
    pub(super) async fn run(mut self, job: usize, period: Duration, starts: Starts) {
        loop {
            let due = next_due(period, period / 2);
            sleep_until(due).await;
            if self.set(job, true, LOCK_AT_MOST).await {
                starts.note(job, due);
                // The lock lasts until shortly before the next due time.
                let left = (period * 9 / 10).saturating_sub(due.elapsed().unwrap_or_default());
                self.set(job, false, left.max(Duration::from_millis(1)))
                    .await;
            }
        }
    }

    /// Makes the job's lock last for `time`: if it `is_new` and free, or else if it is ours.
    async fn set(&mut self, job: usize, is_new: bool, time: Duration) -> bool {
        match self {
            ByHand::Redis(connection) => {
                let mut set = cmd("SET");
                set.arg(format!("by-hand:{job}")).arg("web-1");
                set.arg(if is_new { "NX" } else { "XX" })
                    .arg("PX")
                    .arg(time.as_millis());
                set.query_async(connection).await.unwrap()
            }
            ByHand::Postgres(pool) => {
                let update = "UPDATE by_hand SET until = now() + make_interval(secs => $2) \
                    WHERE job = $1 AND (until <= now()) = $3";
                let update = sqlx::query(update).bind(i64::try_from(job).unwrap());
                let update = update.bind(time.as_secs_f64()).bind(is_new);
                update.execute(&*pool).await.unwrap().rows_affected() == 1
            }
        }
    }
}
