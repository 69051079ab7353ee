//! The requests that wait for a connection together.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio_postgres::Row;

use super::connection::Connection;
use super::limits::{LOCK_TIMEOUT, Limits, SPLIT_LOCK_TIMEOUT};
use super::queries::{Query, Rows};
use crate::gauge::Gauge;
use crate::store::StoreError;
use crate::stores::Result;
use crate::sync::Mutex;

pub(super) const MAX_BATCH_LEN: usize = 128;

/// The results in the answer of one batch fit into the buffer of a socket. The server commits only
/// after it has written them, so a client that doesn't read would otherwise keep the rows of all
/// members.
const MAX_RESULT_BYTES: i64 = 32 << 10;

/// A member's row, or `None` if its batch was rolled back.
type MemberReply = Result<Option<Row>>;

/// The batches of one pool.
#[derive(Default)]
pub(super) struct Batches {
    /// The requests in flight that could be members.
    pub(super) callers: Gauge,
    /// Requests that are blocked take turns, so that together they use one connection.
    pub(super) blocked: tokio::sync::Mutex<()>,
    /// The oldest comes first. Each has a task that will take one batch of its query.
    open: Mutex<Vec<Batch>>,
}

pub(super) struct Batch {
    query: Arc<Query>,
    size: usize,
    members: Vec<Member>,
}

struct Member {
    /// A JSON object.
    parameters: Arc<str>,
    timeout: Duration,
    caller: oneshot::Sender<MemberReply>,
}

impl Batches {
    /// Adds a request to a batch of at most `size` members. If that opens a batch, `start` has to
    /// start its task.
    pub(super) fn join(
        &self,
        query: &Arc<Query>,
        size: usize,
        parameters: Arc<str>,
        timeout: Duration,
        start: impl FnOnce(),
    ) -> oneshot::Receiver<MemberReply> {
        let (caller, reply) = oneshot::channel();
        let member = Member {
            parameters,
            timeout,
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

    /// Closes the oldest batch of a query, and leaves out the members that were cancelled.
    pub(super) fn close(&self, query: &Arc<Query>) -> Option<Batch> {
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
    /// Returns a row for each member, in their order. There are none if the transaction was rolled
    /// back.
    pub(super) async fn send(&self, connection: &Connection) -> Rows {
        let objects: Vec<_> = self
            .members
            .iter()
            .map(|member| &*member.parameters)
            .collect();
        let time = self
            .members
            .iter()
            .map(|member| member.timeout)
            .max()
            .unwrap_or_default();
        let lock_timeout = if self.size == MAX_BATCH_LEN {
            LOCK_TIMEOUT
        } else {
            SPLIT_LOCK_TIMEOUT
        };
        let members = format!("[{}]", objects.join(","));
        let max_result = MAX_RESULT_BYTES / i64::try_from(objects.len()).unwrap_or(i64::MAX).max(1);
        let limits = Limits { time, lock_timeout };
        match connection
            .ask(&self.query, &[&members, &max_result], limits)
            .await
        {
            Ok(mut rows) if rows.len() == objects.len() => {
                rows.sort_by_cached_key(|row| row.try_get::<_, i64>("ordinality").ok());
                Ok(rows)
            }
            Ok(_) => Err(StoreError::unanswered(
                "the server left out an answer of a batch",
            )),
            Err(error) if error.is_unanswered() => Err(error),
            Err(_) => Ok(Vec::new()),
        }
    }

    pub(super) fn reply(self, rows: Rows) {
        let mut rows = rows.map(Vec::into_iter);
        for member in self.members {
            // The caller may have gone.
            let _ = member.caller.send(
                rows.as_mut()
                    .map(Iterator::next)
                    .map_err(|error| error.clone()),
            );
        }
    }
}
