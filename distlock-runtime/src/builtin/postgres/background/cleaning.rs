//! Deletes expired rows in the background.
//!
//! The statements are in `sql/clean_*.sql` rather than in the schema, so they can be changed
//! without a migration.
//!
//! A *sweep* walks through one table in batches, following an index and skipping locked rows.
//! Batches shrink if the server is slow, and the sweep pauses between batches so that other
//! requests can use the connection.
//!
//! Each table has one cursor that all processes share. A batch advances the cursor by
//! compare-and-swap, within the batch's own transaction (`sql/sweep.sql`). As a result, no batch
//! runs twice, and if a process exits during a sweep, any other process can continue it. In each
//! *round*, a process works on the sweeps that are due.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::select;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_postgres::error::SqlState;
use tracing::warn;

use crate::builtin::Result;
use crate::builtin::postgres::errors::has_code;
use crate::builtin::postgres::pooling::pools::{Pools, Purpose};
use crate::builtin::postgres::queries::rows::MaybeRow;
use crate::builtin::postgres::queries::{NUMBER, Query, TEXT, fill};
use crate::builtin::sweeping::Sweeping;

/// The minimum time between two sweeps of the same table, and between two rounds in the same
/// process.
const PERIOD: Duration = Duration::from_secs(600);

/// The maximum number of rows in a batch. A call that needs one of these rows has to wait for the
/// whole batch.
const MAX_ROWS: i64 = 1_000;

/// If a batch takes longer than this, the batch size is halved, because releases and heartbeats may
/// be waiting for the connection.
const SLOW_BATCH: Duration = Duration::from_millis(250);

/// The timeout of one statement.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The initial backoff after another process takes over a sweep. The backoff doubles each time.
const MIN_BACKOFF: Duration = Duration::from_secs(1);

/// Schedules a store's cleaning rounds.
#[derive(Default)]
pub(crate) struct Cleaning {
    started: Notify,
    used: Notify,
    /// Tells the current round to stop at its next pause.
    is_stopped: AtomicBool,
    sweeping: Sweeping,
}

impl Cleaning {
    /// Starts a cleaning round immediately, because a short-lived process might exit before the
    /// first `PERIOD` has passed.
    pub(crate) fn start(&self) {
        self.is_stopped.store(false, Ordering::Relaxed);
        self.started.notify_one();
    }

    /// Notes that the store is in use, which starts a cleaning round if `PERIOD` has passed since
    /// the last one. We don't rely on a timer alone, because that would wake a server that sleeps
    /// while it is idle.
    pub(crate) fn note_use(&self) {
        self.used.notify_waiters();
    }

    /// Tells the current round to stop, and waits briefly for it to clean its first batch of each
    /// table.
    pub(crate) async fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.sweeping.wait().await;
    }

    /// Runs a cleaning round whenever one is due. Never returns.
    pub(crate) async fn run(&self, pools: &Arc<Pools>, schema: &str) {
        loop {
            self.until_due().await;

            // Don't warn about missing tables here, because every lock call already reports them.
            if let Err(error) = self.round(pools, schema).await
                && !has_code(&error, &SqlState::UNDEFINED_TABLE)
            {
                warn!(
                    target: "distlock", %error,
                    "failed to delete expired rows; distlock's tables will grow until a cleanup \
                     succeeds"
                );
            }
        }
    }

    async fn until_due(&self) {
        let used = async {
            sleep(PERIOD.mul_f64(1.0 + fastrand::f64() / 10.0)).await;
            self.used.notified().await;
            // The store is still in use, so resume cleaning. Another lock manager that shares the
            // store may have stopped the cleaning when it shut down.
            self.is_stopped.store(false, Ordering::Relaxed);
        };
        select(pin!(self.started.notified()), pin!(used)).await;
    }

    /// Runs one round. The tables take turns, one batch at a time, so that even a short-lived
    /// process cleans part of every table.
    async fn round(&self, pools: &Arc<Pools>, schema: &str) -> Result<()> {
        let mut backoff = MIN_BACKOFF;
        loop {
            // Make a shutdown wait for the first batch of each table. Otherwise, a short-lived
            // process might exit without deleting anything.
            let first = async {
                let mut sweeps = Sweeps::due(pools, schema).await?;
                let pause = sweeps.turn(pools).await;
                Result::<_>::Ok((sweeps, pause))
            };
            let (mut sweeps, mut pause) = self.sweeping.run(first).await?;

            while !sweeps.running.is_empty() && self.continues_after(pause).await {
                pause = sweeps.turn(pools).await;
            }
            sweeps.result?;

            // The process that took over a sweep may exit before finishing it, so check again
            // later.
            if !sweeps.is_any_taken || backoff > PERIOD || !self.continues_after(backoff).await {
                return Ok(());
            }
            backoff *= 2;
        }
    }

    async fn continues_after(&self, pause: Duration) -> bool {
        sleep(pause).await;
        !self.is_stopped.load(Ordering::Relaxed)
    }
}

/// The sweeps that this process works on.
struct Sweeps {
    running: Vec<Sweep>,
    /// Whether another process has taken over any of the sweeps.
    is_any_taken: bool,
    /// The last error. An error in one table doesn't stop the others.
    result: Result<()>,
}

impl Sweeps {
    /// Reads the sweeps that are unfinished, or that finished at least one period ago.
    async fn due(pools: &Arc<Pools>, schema: &str) -> Result<Sweeps> {
        // A sweep is also due if its timestamp is far in the future, which means that the server's
        // clock was set back.
        let period = format!("interval '{} s'", PERIOD.as_secs());
        let is_due =
            format!("(owner <> '' OR expires NOT BETWEEN now() - {period} AND now() + {period})");
        let query = |sql: &str, types| Query::new(&fill(sql, "<is_due>", &is_due), schema, types);

        let due = query(include_str!("../sql/sweeps_due.sql"), &[]);
        let mut running = Vec::new();
        for row in pools.query(Purpose::Other, &due, &[], TIMEOUT).await? {
            let row = MaybeRow(Some(&row));
            let name: String = row.get("name")?.unwrap_or_default();
            let batch = match name.as_str() {
                "callers" => include_str!("../sql/clean_callers.sql"),
                "locks" => include_str!("../sql/clean_locks.sql"),
                "results" => include_str!("../sql/clean_results.sql"),
                _ => continue,
            };
            let sql = fill(include_str!("../sql/sweep.sql"), "<batch>", batch);
            running.push(Sweep {
                name,
                query: query(&sql, &[TEXT, NUMBER, TEXT]),
                cursor: row.get("cursor")?,
                limit: MAX_ROWS,
            });
        }

        // Shuffle the tables, so that processes that exit early don't always skip the same ones.
        fastrand::shuffle(&mut running);
        Ok(Sweeps {
            running,
            is_any_taken: false,
            result: Ok(()),
        })
    }

    /// Cleans one batch of each table, and returns how long to pause before the next call.
    async fn turn(&mut self, pools: &Arc<Pools>) -> Duration {
        let mut pauses = Duration::ZERO;
        for mut sweep in std::mem::take(&mut self.running) {
            match sweep.next_batch(pools).await {
                Ok(SweepStep::ContinueAfter(pause)) => {
                    pauses += pause;
                    self.running.push(sweep);
                }
                Ok(SweepStep::Finished) => {}
                Ok(SweepStep::Taken) => self.is_any_taken = true,
                Err(error) => self.result = Err(error),
            }
        }
        pauses
    }
}

/// A pass through one table, along an index.
struct Sweep {
    name: String,
    query: Query,
    /// The position of the next batch, or `None` for the first row.
    cursor: Option<String>,
    /// The current batch size.
    limit: i64,
}

/// The state of a sweep after a batch.
enum SweepStep {
    ContinueAfter(Duration),
    Finished,
    /// Another process has already claimed this batch, and has taken over the sweep.
    Taken,
}

impl Sweep {
    async fn next_batch(&mut self, pools: &Arc<Pools>) -> Result<SweepStep> {
        let begin = Instant::now();
        let rows = match pools
            .query(
                Purpose::Other,
                &self.query,
                &[&self.cursor, &self.limit, &self.name],
                TIMEOUT,
            )
            .await
        {
            // The statement has timed out, so retry with a much smaller batch.
            Err(error) if self.limit > 1 && has_code(&error, &SqlState::QUERY_CANCELED) => {
                self.limit = (self.limit / 10).max(1);
                return Ok(SweepStep::ContinueAfter(Duration::ZERO));
            }
            rows => rows?,
        };
        if rows.is_empty() {
            return Ok(SweepStep::Taken);
        }

        let row = MaybeRow(rows.first());
        self.cursor = row.get("cursor")?;
        if self.cursor.is_none() {
            return Ok(SweepStep::Finished);
        }

        if begin.elapsed() > SLOW_BATCH && self.limit > MAX_ROWS / 10 {
            self.limit /= 2;
        }

        // Pause for as long as the batch took, so that cleaning occupies a connection at most half
        // of the time. Pause for longer if there was nothing to delete.
        let factor = if row.get("deleted")? == Some(0_i64) {
            10
        } else {
            1
        };
        Ok(SweepStep::ContinueAfter(begin.elapsed() * factor))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn cleanup_starts_only_when_the_store_is_used_after_the_period() {
        let cleaning = Cleaning::default();
        let mut due = pin!(cleaning.until_due());
        for idle in [PERIOD / 2, 100 * PERIOD] {
            timeout(idle, &mut due).await.unwrap_err();
            cleaning.note_use();
        }
        timeout(Duration::ZERO, due).await.unwrap();
    }
}
