//! Deletes expired rows in the background. The statements are in `sql/clean_*.sql` rather than in
//! the schema, so changing them needs no migration.
//!
//! A *round* makes one pass through each of the three tables, in batches along an index. The
//! statements skip locked rows, so several processes can clean at once. Batches shrink on a slow
//! server, and pauses between them leave the connection to other requests.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::error::SqlState;
use tracing::warn;

use crate::builtin::Result;
use crate::builtin::postgres::errors::has_code;
use crate::builtin::postgres::pooling::pools::{Pools, Purpose};
use crate::builtin::postgres::queries::rows::{MaybeRow, column};
use crate::builtin::postgres::queries::{NUMBER, Query, TEXT, in_schema};
use crate::builtin::sweeping::Sweeping;

/// The average time between two rounds.
const PERIOD: Duration = Duration::from_secs(600);

/// The maximum number of rows in a batch. Calls for their keys wait for the batch.
const MAX_ROWS: i64 = 1_000;

/// The duration above which the batch size is halved. Releases and heartbeats may be waiting for
/// the connection.
const SLOW_BATCH: Duration = Duration::from_millis(250);

/// The timeout of one statement.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a round periodically, and whenever `due` is notified. The store notifies it at the start,
/// because a process may not live for a whole period.
pub(crate) async fn run(pools: &Arc<Pools>, schema: &str, due: &Notify, sweeping: &Sweeping) {
    loop {
        let _ = timeout(PERIOD.mul_f64(0.5 + fastrand::f64()), due.notified()).await;

        // Missing tables need no warning here, since each call reports them.
        if let Err(error) = round(pools, schema, sweeping).await
            && !has_code(&error, &SqlState::UNDEFINED_TABLE)
        {
            warn!(
                target: "distlock", %error,
                "can't delete expired rows, so the tables of distlock grow"
            );
        }
    }
}

/// Cleans all tables, one batch of each in turn, so that a short-lived process cleans some of each.
/// An error in one table doesn't stop the others.
async fn round(pools: &Arc<Pools>, schema: &str, sweeping: &Sweeping) -> Result<()> {
    let mut result = Ok(());

    // A shutdown waits for the first turn, or a short-lived process might never delete anything.
    let first = async {
        let mut sweeps = begin(pools, schema).await?;
        let pause = turn(pools, &mut sweeps, &mut result).await;
        Result::<_>::Ok((sweeps, pause))
    };
    let (mut sweeps, mut pause) = sweeping.run(first).await?;

    while !sweeps.is_empty() {
        sleep(pause).await;
        pause = turn(pools, &mut sweeps, &mut result).await;
    }
    result
}

/// Returns a sweep for each table. The order is random, because a process may exit after any batch.
async fn begin(pools: &Arc<Pools>, schema: &str) -> Result<Vec<Sweep>> {
    let sweep = |sql, cursor| Sweep {
        query: Query::new(sql, schema, &[TEXT, NUMBER]),
        cursor,
        limit: MAX_ROWS,
        wraps: false,
    };

    // Start at a random lock. From the first key on, short-lived processes might all scan the same
    // live rows.
    let random_key = Query::new(include_str!("../sql/random_key.sql"), schema, &[TEXT]);
    let start = pools
        .query(
            Purpose::Other,
            &random_key,
            &[&in_schema("public.distlock_locks", schema)],
            TIMEOUT,
        )
        .await?;

    let mut sweeps = vec![
        sweep(include_str!("../sql/clean_results.sql"), None),
        sweep(include_str!("../sql/clean_callers.sql"), None),
        Sweep {
            wraps: !start.is_empty(),
            ..sweep(
                include_str!("../sql/clean_locks.sql"),
                column(&start)?.pop(),
            )
        },
    ];
    fastrand::shuffle(&mut sweeps);
    Ok(sweeps)
}

/// Cleans one batch of each table, and returns the pause before the next turn. Removes the sweeps
/// that have ended, and stores their error in `result`.
async fn turn(pools: &Arc<Pools>, sweeps: &mut Vec<Sweep>, result: &mut Result<()>) -> Duration {
    let mut pauses = Duration::ZERO;
    for mut sweep in std::mem::take(sweeps) {
        let mut batch = sweep.next_batch(pools).await;

        // The rest of a table may be a few rows, so the first rows belong to the same turn.
        if matches!(batch, Ok(None)) && std::mem::take(&mut sweep.wraps) {
            batch = sweep.next_batch(pools).await;
        }

        match batch {
            Ok(Some(pause)) => {
                pauses += pause;
                sweeps.push(sweep);
            }
            Ok(None) => {}
            Err(error) => *result = Err(error),
        }
    }
    pauses
}

/// A pass through one table, along an index.
struct Sweep {
    query: Query,
    /// The position of the next batch, or `None` for the first row.
    cursor: Option<String>,
    /// The current batch size.
    limit: i64,
    /// Whether the pass began in the middle, and has to continue from the first row.
    wraps: bool,
}

impl Sweep {
    /// Cleans one batch. Returns the pause before the next, or `None` at the end of the table.
    async fn next_batch(&mut self, pools: &Arc<Pools>) -> Result<Option<Duration>> {
        let begin = Instant::now();
        let rows = match pools
            .query(
                Purpose::Other,
                &self.query,
                &[&self.cursor, &self.limit],
                TIMEOUT,
            )
            .await
        {
            // The statement has timed out, so retry with a much smaller batch.
            Err(error) if self.limit > 1 && has_code(&error, &SqlState::QUERY_CANCELED) => {
                self.limit = (self.limit / 10).max(1);
                return Ok(Some(Duration::ZERO));
            }
            rows => rows?,
        };
        let row = MaybeRow(rows.first());

        // A short batch means that the end of the table is reached.
        if row.get("seen")? < Some(self.limit) {
            self.cursor = None;
            return Ok(None);
        }
        self.cursor = row.get("cursor")?;

        if begin.elapsed() > SLOW_BATCH && self.limit > MAX_ROWS / 10 {
            self.limit /= 2;
        }

        // Use at most half of one connection's time, and less while there is nothing to delete.
        let factor = if row.get("deleted")? == Some(0_i64) {
            10
        } else {
            1
        };
        Ok(Some(begin.elapsed() * factor))
    }
}
