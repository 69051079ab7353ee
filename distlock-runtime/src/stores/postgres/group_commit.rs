//! Group commit. Concurrent requests of one kind share a statement, and so a round trip and a flush
//! of the write-ahead log.
//!
//! A request that is alone is sent at once. Any other joins a batch, which stays open until its
//! task has a connection. So nobody waits for a timer, and a cancelled caller holds up nobody. A
//! batch is one transaction. If that fails, as when a row stays locked, its members join smaller
//! batches. If such a one fails, too, each is sent by itself.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use serde_json::Value;
use tokio::time::sleep;
use tokio_postgres::Row;

use super::batch::MAX_BATCH_LEN;
use super::limits::{Limits, SPLIT_LOCK_TIMEOUT};
use super::pool::Pool;
use super::pools::{Pools, Purpose};
use super::queries::{Query, Rows, Values};
use crate::store::StoreError;
use crate::stores::Result;

/// A longer request gains nothing from a batch, and would delay the others.
const MAX_MEMBER_BYTES: usize = 8 << 10;

impl Pools {
    /// Sends a query, and doesn't repeat one that had no answer. `member` has the same `values` as
    /// a JSON object, for a batch.
    pub(super) async fn query_once(
        self: &Arc<Self>,
        query: &Query,
        values: Values<'_>,
        member: impl FnOnce() -> Value,
        time: Duration,
    ) -> Rows {
        let pool = self.pool()?;
        let _caller = pool.batches.callers.count();
        let mut limits = Limits::within(time);
        if let Some(batched) = &query.batched
            && pool.batches.callers.get() > 1
            && let member = member().to_string()
            && member.len() <= MAX_MEMBER_BYTES
        {
            if let Some(row) =
                Box::pin(self.query_in_batch(&pool, batched, member.into(), time)).await?
            {
                return Ok(vec![row]);
            }
            limits.lock_timeout = SPLIT_LOCK_TIMEOUT;
        }
        self.query_alone(query, values, limits).await
    }

    /// Returns `None` if a batch and a smaller one were rolled back.
    async fn query_in_batch(
        self: &Arc<Self>,
        pool: &Arc<Pool>,
        query: &Arc<Query>,
        member: Arc<str>,
        time: Duration,
    ) -> Result<Option<Row>> {
        // A batch has the longest timeout of its members, so each has its own, too. A slow server
        // may need longer to connect.
        let mut deadline = pin!(async {
            sleep(self.target.connect_timeout).await;
            while pool.is_connecting() {
                sleep(time).await;
            }
            sleep(time).await;
        });
        for size in [MAX_BATCH_LEN, MAX_BATCH_LEN.isqrt()] {
            let start = || {
                tokio::spawn(self.clone().send_batch(pool.clone(), query.clone()));
            };
            let reply = pool.batches.join(query, size, member.clone(), time, start);
            let Either::Left((Ok(reply), _)) = select(reply, deadline.as_mut()).await else {
                return Err(StoreError::unanswered(format!(
                    "{} did not answer within {time:?}",
                    self.target.address()
                )));
            };
            if let Some(row) = reply? {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }

    async fn send_batch(self: Arc<Self>, pool: Arc<Pool>, query: Arc<Query>) {
        let connection = self.get(Purpose::Other).await;
        let Some(batch) = pool.batches.close(&query) else {
            return;
        };
        let rows = match connection {
            Ok(connection) => batch.send(&connection).await,
            Err(error) => Err(error),
        };
        batch.reply(rows);
    }
}
