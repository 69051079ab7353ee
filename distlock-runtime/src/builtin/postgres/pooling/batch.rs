//! The batches used by `group_commit`: lists of requests that wait for a connection together.
//!
//! Each pool has one list of open batches, oldest first. Each batch is for a single query and has a
//! maximum size. The requests in a batch are called its *members*.
//!
//! 1. [`Batches::join`] adds a request to the newest batch with the same query and maximum size. If
//!    that batch is full or doesn't exist, it opens a new batch and starts a task.
//! 2. Once the task has a connection, [`Batches::close`] removes the query's oldest batch.
//! 3. [`Batch::send`] passes the members to the server as one JSON array.
//! 4. [`Batch::reply`] gives each member its row.
//!
//! # Invariants
//!
//! - For each query, the number of open batches equals the number of tasks that haven't called
//!   `close` yet. A task may send a batch that another task was started for, but every batch is
//!   handled by some task.
//! - A closed batch is no longer in the list, so a request can't join a batch that is in flight.
//! - The n-th row, ordered by `ordinality`, belongs to the n-th member.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio_postgres::Row;

use crate::base::gauge::Gauge;
use crate::base::sync::Mutex;
use crate::builtin::Result;
use crate::builtin::postgres::connecting::connection::Connection;
use crate::builtin::postgres::connecting::limits::{
    LOCK_TIMEOUT, Limits, Reuse, SPLIT_LOCK_TIMEOUT,
};
use crate::builtin::postgres::queries::{Query, Rows};
use crate::store::StoreError;

/// The maximum number of members in a batch.
pub(crate) const MAX_BATCH_LEN: usize = 128;

/// The maximum total size of the saved results in the reply to one batch, so that the reply fits
/// into a socket's buffer. The server commits only after it has written the reply. With a larger
/// reply, a client that stopped reading would keep all of the batch's rows locked.
const MAX_RESULT_BYTES: i64 = 32 << 10;

/// A member's row, or `None` if its batch was rolled back.
type MemberReply = Result<Option<Row>>;

/// The batches of one pool.
#[derive(Default)]
pub(crate) struct Batches {
    /// Counts the requests that are in progress in `query_once`. A request joins a batch only if at
    /// least one other request is in progress.
    pub(crate) callers: Gauge,
    /// Serializes the retries of requests that hit a `lock_timeout`, so that these retries occupy
    /// only one connection at a time.
    pub(crate) blocked: tokio::sync::Mutex<()>,
    /// The batches that can be joined, oldest first.
    open: Mutex<Vec<Batch>>,
}

/// Requests that are sent as one statement.
pub(crate) struct Batch {
    query: Arc<Query>,
    /// The maximum number of members. It is below [`MAX_BATCH_LEN`] for a retry after a rollback.
    size: usize,
    members: Vec<BatchedRequest>,
}

/// One request in a batch.
struct BatchedRequest {
    /// The request's parameters, as a JSON object.
    parameters: Arc<str>,
    limits: Limits,
    caller: oneshot::Sender<MemberReply>,
}

impl Batches {
    /// Adds a request to a batch of at most `size` members, and returns the channel for the reply.
    /// If a new batch is needed, calls `start`, which must spawn a task to send the batch.
    pub(crate) fn join(
        &self,
        query: &Arc<Query>,
        size: usize,
        parameters: Arc<str>,
        limits: Limits,
        start: impl FnOnce(),
    ) -> oneshot::Receiver<MemberReply> {
        let (caller, reply) = oneshot::channel();
        let member = BatchedRequest {
            parameters,
            limits,
            caller,
        };

        let mut open = self.open.lock();
        let latest = open
            .iter_mut()
            .rfind(|batch| Arc::ptr_eq(&batch.query, query) && batch.size == size);
        if let Some(batch) = latest.filter(|batch| batch.members.len() < size) {
            batch.members.push(member);
        } else {
            open.push(Batch {
                query: query.clone(),
                size,
                members: vec![member],
            });
            drop(open);
            start();
        }

        reply
    }

    /// Removes the oldest batch of a query, and drops its cancelled members. Returns `None` if no
    /// member is left.
    pub(crate) fn close(&self, query: &Arc<Query>) -> Option<Batch> {
        let mut open = self.open.lock();
        let index = open
            .iter()
            .position(|batch| Arc::ptr_eq(&batch.query, query))?;
        let mut batch = open.remove(index);
        drop(open);

        batch.members.retain(|member| !member.caller.is_closed());
        Some(batch).filter(|batch| !batch.members.is_empty())
    }
}

impl Batch {
    /// Sends the batch, and returns one row for each member, in their order. Returns no rows if the
    /// transaction was rolled back.
    pub(crate) async fn send(&self, connection: &Connection) -> Rows {
        debug_assert!(
            !self.members.is_empty(),
            "`close` must not return an empty batch"
        );

        let objects: Vec<_> = self
            .members
            .iter()
            .map(|member| &*member.parameters)
            .collect();

        let time = self
            .members
            .iter()
            .map(|member| member.limits.time)
            .max()
            .unwrap_or_default();
        let lock_timeout = if self.size == MAX_BATCH_LEN {
            LOCK_TIMEOUT
        } else {
            SPLIT_LOCK_TIMEOUT
        };

        let members = format!("[{}]", objects.join(","));
        // Split the budget for results equally among the members. If a result exceeds its share,
        // the server returns only its length.
        let max_result = MAX_RESULT_BYTES / i64::try_from(objects.len()).unwrap_or(i64::MAX).max(1);
        let strictest = self.members.iter().map(|member| member.limits.reuse).min();
        let limits = Limits {
            time,
            lock_timeout,
            reuse: strictest.unwrap_or(Reuse::Exact),
        };

        match connection
            .ask(&self.query, &[&members, &max_result], limits)
            .await
        {
            Ok(mut rows) if rows.len() == objects.len() => {
                rows.sort_by_cached_key(|row| row.try_get::<_, i64>("ordinality").ok());
                Ok(rows)
            }
            Ok(_) => Err(StoreError::unanswered(
                "the server returned the wrong number of rows for a batch of requests",
            )),
            // The batch may have committed, so its members must not be resent here.
            Err(error) if error.is_unanswered() => Err(error),
            // Report a rollback instead of the error. The members retry in smaller batches and then
            // alone, so only the request that caused the error fails.
            Err(_) => Ok(Vec::new()),
        }
    }

    /// Sends each member its row. If the batch was rolled back, sends `None` instead, and if it
    /// failed, sends the error.
    pub(crate) fn reply(self, rows: Rows) {
        let mut rows = rows.map(Vec::into_iter);
        for member in self.members {
            // Ignore a failed send, because the caller may have been cancelled.
            let _ = member.caller.send(
                rows.as_mut()
                    .map(Iterator::next)
                    .map_err(|error| error.clone()),
            );
        }
    }
}
