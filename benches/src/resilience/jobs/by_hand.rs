//! Runs jobs the way `ShedLock` does: one request acquires a lock, and another shortens its expiry
//! after the run.

use std::time::{Duration, SystemTime};

use redis::aio::MultiplexedConnection;
use redis::{Client, cmd};
use sqlx::postgres::{PgPool, PgPoolOptions};
use tokio::task::JoinSet;

use super::{Round, Starts, sleep_until};

/// The total number of PostgreSQL connections across all service instances.
const MAX_CONNECTIONS: usize = 20;

const LOCK_AT_MOST: Duration = Duration::from_mins(10);

/// How long a lock is kept after its job has run. This is longer than it takes to run all jobs, so
/// a service instance that is late doesn't run the job again.
const LOCK_AT_LEAST: Duration = Duration::from_mins(5);

/// Runs every job once as a warm-up and then `rounds` more times, and returns the measured runs.
/// Each round is scheduled after all service instances have finished the previous one. On Redis,
/// the database is flushed after each round.
pub(super) async fn measure(url: &str, jobs: usize, replicas: usize, rounds: u32) -> Vec<Round> {
    let mut connections = Vec::new();
    for _ in 0..replicas {
        connections.push(ByHand::connect(url, jobs, replicas).await);
    }
    let mut measured = Vec::new();
    for _ in 0..=rounds {
        // Give all tasks time to start and go to sleep.
        let lead =
            Duration::from_millis(200) + Duration::from_micros(10 * (jobs * replicas) as u64);
        let due = SystemTime::now() + lead;
        let (starts, mut tasks) = (Starts::default(), JoinSet::new());
        for replica in &connections {
            for job in 0..jobs {
                tasks.spawn(replica.clone().run(job, due, starts.clone()));
            }
        }
        assert!(SystemTime::now() < due, "the tasks have started too late");
        tasks.join_all().await;
        connections[0].unlock_all().await;
        measured.push(starts.round(due));
    }
    measured.split_off(1)
}

/// The connection of one service instance.
#[derive(Clone)]
enum ByHand {
    Redis(MultiplexedConnection),
    Postgres(PgPool),
}

impl ByHand {
    async fn connect(url: &str, jobs: usize, replicas: usize) -> ByHand {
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
            .acquire_timeout(LOCK_AT_LEAST);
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

    /// Runs one job at `due`, unless another service instance acquires its lock first.
    async fn run(mut self, job: usize, due: SystemTime, starts: Starts) {
        sleep_until(due).await;
        if self.set(job, true, LOCK_AT_MOST).await {
            starts.note(job, due);
            self.set(job, false, LOCK_AT_LEAST).await;
        }
    }

    /// Releases all locks, so that the next round doesn't have to wait for them to expire.
    async fn unlock_all(&mut self) {
        match self {
            ByHand::Redis(connection) => cmd("FLUSHDB").exec_async(connection).await.unwrap(),
            ByHand::Postgres(pool) => {
                // Also vacuum the table. With a realistic schedule, autovacuum would have time to
                // do that between runs.
                for statement in ["UPDATE by_hand SET until = now()", "VACUUM by_hand"] {
                    sqlx::raw_sql(statement).execute(&*pool).await.unwrap();
                }
            }
        }
    }

    /// Sets the job's lock to expire after `time`, and returns whether that succeeded. If `is_new`
    /// is true, this only succeeds on a free lock. Otherwise it only succeeds on a held lock.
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
