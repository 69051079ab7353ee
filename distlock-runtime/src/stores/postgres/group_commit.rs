//! Group commit. Concurrent requests of one kind share a statement, and so a round trip and a flush of the write-ahead log.
//!
//! A request that is alone is sent at once. Any other joins a batch, which stays open until its task has a connection. So nobody waits
//! for a timer, and a cancelled caller holds up nobody. A batch is one transaction. If that fails, as when a row stays locked, its members
//! join smaller batches. If such a one fails, too, each is sent by itself.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::time::{Instant, timeout_at};
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;

use super::batch::{IMPATIENT, MOST_MEMBERS, PATIENT};
use super::errors::is_lock_timeout;
use super::pool::Pool;
use super::pools::{Pools, Purpose};
use super::queries::Query;
use crate::store::StoreError;

/// A longer request gains nothing from a batch, and would delay the others.
const MOST_BYTES: usize = 8 << 10;

impl Pools {
    /// Sends a query, and doesn't repeat one that had no answer. `member` has the same `values` as a JSON object, for a batch.
    pub(super) async fn query_once(
        self: &Arc<Self>,
        query: &Query,
        values: &[&(dyn ToSql + Sync)],
        member: impl FnOnce() -> Value,
        time: Duration,
    ) -> Result<Vec<Row>, StoreError> {
        let pool = self.pool()?;
        let _caller = pool.batches.callers.count();
        if let Some(batched) = query.batched.as_ref().filter(|_| pool.batches.callers.get() > 1)
            && let Some(member) = Some(member().to_string()).filter(|text| text.len() <= MOST_BYTES)
        {
            return Box::pin(self.query_in_batch(&pool, batched, member.into(), time)).await;
        }
        self.get(Purpose::Other).await?.ask(query, values, time).await
    }

    async fn query_in_batch(
        self: &Arc<Self>,
        pool: &Arc<Pool>,
        query: &Arc<Query>,
        member: Arc<str>,
        time: Duration,
    ) -> Result<Vec<Row>, StoreError> {
        // A batch has the longest timeout of its members, so each has its own, too.
        let deadline = Instant::now() + self.target.connect_timeout + time;
        let late = || StoreError::unanswered(format!("{} did not answer within {time:?}", self.target.address()));
        for size in [MOST_MEMBERS, MOST_MEMBERS.isqrt()] {
            let start = || drop(tokio::spawn(self.clone().send_batch(pool.clone(), query.clone())));
            let answer = timeout_at(deadline, pool.batches.join(query, size, member.clone(), time, start)).await;
            if let Some(row) = answer.ok().and_then(Result::ok).ok_or_else(late)?? {
                return Ok(vec![row]);
            }
        }
        // It keeps a `lock_timeout`. So if it is blocked, it gives its connection to others from time to time.
        let (alone, deadline, mut turn) = (format!("[{member}]"), deadline.min(Instant::now() + time), None);
        loop {
            let lock_timeout = if turn.is_some() { PATIENT } else { IMPATIENT };
            let rows = self.get(Purpose::Other).await?.ask(query, &[&alone, &lock_timeout], time).await;
            drop(turn.take());
            if !rows.as_ref().is_err_and(is_lock_timeout) || Instant::now() >= deadline {
                return rows;
            }
            let Ok(ours) = timeout_at(deadline, pool.batches.blocked.lock()).await else { return rows };
            turn = Some(ours);
        }
    }

    async fn send_batch(self: Arc<Self>, pool: Arc<Pool>, query: Arc<Query>) {
        let connection = self.get(Purpose::Other).await;
        let Some(batch) = pool.batches.close(&query) else { return };
        let rows = match connection {
            Ok(connection) => batch.send(&connection).await,
            Err(error) => Err(error),
        };
        batch.answer(rows);
    }
}
