//! Merges concurrent requests of the same kind into batches.
//!
//! Each batch takes one round trip and one commit. Callers put their requests into an unbounded
//! FIFO channel, and a single worker task runs this loop:
//!
//! 1. Wait until fewer than [`MAX_IN_FLIGHT`] batches are in flight.
//! 2. Wait for a request, and then for a connection, which is either reserved for this batcher or
//!    one of the pool's spares. Take all the requests that have been queued by then, up to the
//!    maximum batch size.
//! 3. Sort the batch by key, and spawn a task to send it.
//! 4. If the batch wasn't full, wait for that task to finish. Limit the wait to [`STALL_TIMEOUT`]
//!    or a quarter of the last round trip, whichever is longer.
//!
//! As a result, one batch is usually in flight while the next one fills up, and a lone request
//! never waits for a timer. Several batches are in flight only if there is a backlog, or if a
//! connection is slow or dead.
//!
//! # Silent connections
//!
//! A batch on a connection that has stopped responding still counts towards `MAX_IN_FLIGHT`, so a
//! few such batches would stall the batcher. We could close connections after a short timeout, but
//! that would flood a slow server with logins.
//!
//! Instead, when a batch is overdue, the pool tries a new connection. If the new connection logs in
//! and completes a read before the batch receives its reply, the batch is abandoned. Any
//! connections that have been idle since the batch was sent are closed as well.
//!
//! # Invariants
//!
//! - All requests in a batch receive the same reply or error. Each caller extracts its own part
//!   from the result sets.
//! - A request that is cancelled before its batch is sent is left out. Cancelling it later doesn't
//!   affect the other requests.
//! - All batches lock rows in key order, so two batches can't deadlock.
//! - A connection returns to the pool only after a successful reply. Otherwise, it is closed, which
//!   rolls back any open transaction.
//! - A batch is resent only if it is repeatable: once if its connection may have been closed, and
//!   once if its connection is silent.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{Either, select};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{sleep, timeout};

use super::connection::{Connection, ResultSet};
use super::errors::explain;
use super::pool::Pool;
use super::sql::{self, Compose, Request};
use crate::base::clock::Time;
use crate::base::erased::{boxed, sort_by};
use crate::base::sync::Mutex;
use crate::base::task;
use crate::builtin::Result;
use crate::store::StoreError;

/// How long the next batch waits for the batch in flight. After this time, the next batch is sent
/// on another connection, so that a dead connection or a slow link can't delay it further.
const STALL_TIMEOUT: Duration = Duration::from_millis(100);

/// The minimum time that a batch waits for a reply before it is considered overdue.
const MIN_OVERDUE: Duration = Duration::from_millis(500);

/// The maximum number of batches that one batcher may have in flight.
pub(super) const MAX_IN_FLIGHT: u32 = 4;

/// A request, and the channel to its caller.
struct Queued {
    request: Request,
    reply: oneshot::Sender<Result<BatchReply>>,
}

/// The server's reply to a batch.
#[derive(Clone)]
pub(super) struct BatchReply {
    /// One result set for each statement of the batch.
    pub(super) sets: Arc<[ResultSet]>,
    /// The time just before the batch was sent.
    pub(super) sent: Time,
}

/// How the requests of a batcher may be sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A batch is safe to send twice.
    Repeatable,
    /// Like `Repeatable`, but for reads that are normally quick. If a reply is overdue, the batch
    /// can be resent while its callers are still waiting.
    Read,
    /// A batch is sent at most once.
    Write,
    /// Like `Write`, but we don't wait for the command timeout before treating a reply as overdue,
    /// because the leases being renewed could expire in the meantime.
    Renewal,
    /// Like `Write`, but a batch with only one request can be sent as a prepared statement.
    PreparedWrite,
}

/// The queue for one kind of request.
pub(super) struct Batcher {
    worker: Arc<Worker>,
    /// The channel to the worker task. We spawn the worker on the first request, because requests
    /// run on the store's runtime, which is where the worker must run too.
    queue: OnceLock<mpsc::UnboundedSender<Queued>>,
}

/// The settings and state that the worker task shares with the tasks of its batches.
struct Worker {
    pool: Arc<Pool>,
    /// The key prefix, as an SQL literal.
    prefix: String,
    /// The maximum number of requests in a batch.
    max_len: usize,
    /// One permit for each connection that is reserved for this batcher, so that slow requests of
    /// another kind can't stall it.
    reserved: Arc<Semaphore>,
    kind: Kind,
    compose: Compose,
    /// The round-trip time of the last successful batch.
    round_trip: Mutex<Duration>,
}

impl Batcher {
    pub(super) fn new(
        pool: &Arc<Pool>,
        prefix: &str,
        max_len: usize,
        reserved: u32,
        kind: Kind,
        compose: Compose,
    ) -> Batcher {
        let taken = pool.spare.forget_permits(reserved as usize);
        debug_assert_eq!(taken, reserved as usize, "the pool has too few connections");

        Batcher {
            worker: Arc::new(Worker {
                pool: pool.clone(),
                prefix: prefix.to_owned(),
                max_len,
                reserved: Arc::new(Semaphore::new(reserved as usize)),
                kind,
                compose,
                round_trip: Mutex::default(),
            }),
            queue: OnceLock::new(),
        }
    }

    /// Queues a request, and returns the reply to its batch. If this future is dropped while the
    /// request is queued, the request is never sent.
    pub(super) async fn submit(&self, request: Request) -> Result<BatchReply> {
        let queue = self.queue.get_or_init(|| {
            let (sender, requests) = mpsc::unbounded_channel();
            tokio::spawn(self.worker.clone().run(requests));
            sender
        });

        let (reply, result) = oneshot::channel();
        // A failed send drops `reply`, so the caller gets the error below.
        let _ = queue.send(Queued { request, reply });
        result.await.unwrap_or_else(|_| {
            Err(StoreError::unanswered(
                "the store's background thread has stopped",
            ))
        })
    }
}

impl Worker {
    /// Forms and dispatches batches until the [`Batcher`] is dropped.
    async fn run(self: Arc<Self>, mut queue: mpsc::UnboundedReceiver<Queued>) {
        while task::panics(self.dispatch(&mut queue)).await {}
    }

    async fn dispatch(self: &Arc<Self>, queue: &mut mpsc::UnboundedReceiver<Queued>) {
        let slots = Arc::new(Semaphore::new(MAX_IN_FLIGHT as usize));
        while let Ok(slot) = slots.clone().acquire_owned().await {
            let mut batch = Vec::new();
            if queue.recv_many(&mut batch, self.max_len).await == 0 {
                return;
            }

            // Skip the batch if all its requests were cancelled. During an outage, each such batch
            // would otherwise waste a connection attempt.
            if !has_callers(&batch) {
                continue;
            }

            // Let requests join the batch until it has a connection. Otherwise, many small batches
            // would pile up when connections are scarce.
            let reserved = self.reserved.clone().acquire_owned();
            let spare = self.pool.spare.clone().acquire_owned();
            let permit = match select(pin!(reserved), pin!(spare)).await {
                Either::Left((permit, _)) | Either::Right((permit, _)) => permit,
            };
            let connection = self.pool.get().await;
            while connection.is_ok()
                && batch.len() < self.max_len
                && let Ok(request) = queue.try_recv()
            {
                batch.push(request);
            }

            sort_by(&mut batch, |one, other| {
                one.request.name.cmp(&other.request.name)
            });
            // The batcher is busy if this batch has several requests or another batch is in flight.
            // The `+ 1` accounts for this batch's own slot.
            let is_busy = batch.len() > 1 || slots.available_permits() + 1 < MAX_IN_FLIGHT as usize;
            let is_full = batch.len() > 1 && batch.len() == self.max_len;

            let worker = self.clone();
            let task = tokio::spawn(async move {
                let result = worker.send(connection, &mut batch, is_busy).await;
                for queued in batch {
                    // Ignore a failed send, because the caller may have been cancelled while the
                    // batch was in flight.
                    let _ = queued.reply.send(result.clone());
                }
                drop((permit, slot));
            });

            // On a slow link, wait longer before sending the next batch, so that the batches in
            // flight are spread evenly over a round trip.
            let spacing = *self.round_trip.lock() / MAX_IN_FLIGHT;
            if !is_full {
                let _ = timeout(STALL_TIMEOUT.max(spacing), task).await;
            }
        }
    }

    /// Sends a batch over the connection `next`, and waits for the reply.
    async fn send(
        &self,
        mut next: Result<Connection>,
        batch: &mut Vec<Queued>,
        is_busy: bool,
    ) -> Result<BatchReply> {
        // Resend an overdue read only once, because a large reply may simply take a long time.
        let mut may_resend_overdue = self.kind == Kind::Read;
        // The server may have closed an idle connection. One resend is enough, because the failure
        // discards the other idle connections too.
        let mut may_repeat = matches!(self.kind, Kind::Repeatable | Kind::Read);

        loop {
            let mut connection = next?;

            batch.retain(|request| !request.reply.is_closed());
            if batch.is_empty() {
                self.pool.put(connection);
                return Err(StoreError::transient(
                    "all requests in the batch were cancelled",
                ));
            }

            let sent = Time::now();
            let (requests, callers): (Vec<_>, Vec<_>) = batch
                .iter_mut()
                .map(|queued| (&queued.request, &mut queued.reply))
                .unzip();
            let all_gone = async {
                for caller in callers {
                    caller.closed().await;
                }
            };

            let given_up = self.until_given_up(sent, all_gone, may_resend_overdue);
            let asked = self.ask(&mut connection, &requests, is_busy);
            let reply = match select(pin!(asked), pin!(given_up)).await {
                Either::Left((reply, _)) => Some(reply),
                Either::Right(_) => None,
            };

            let is_silent = reply.is_none();
            if is_silent {
                self.pool.clear_idle_since(sent);
            }

            if is_silent && may_resend_overdue && has_callers(batch) {
                may_resend_overdue = false;
                drop(connection);
                next = self.pool.get().await;
                continue;
            }

            let server = &connection.server;
            let result = match reply {
                Some(Ok(sets)) => Ok(BatchReply { sets, sent }),
                Some(Err(error)) => Err(explain(error, server)),
                None => Err(StoreError::unanswered(format!("{server} did not answer"))),
            };

            // After an error, the connection is dropped, which rolls the batch back.
            let Err(error) = &result else {
                *self.round_trip.lock() = sent.age();
                self.pool.put(connection);
                return result;
            };

            if error.is_unanswered() && !is_silent {
                self.pool.clear();
            }
            if !(may_repeat && error.is_interrupted()) {
                return result;
            }
            may_repeat = false;

            // Drop this connection before requesting another. Otherwise, if the server rejected the
            // new login, the pool would wait for this connection to be returned.
            drop(connection);
            next = self.pool.get().await;
        }
    }

    /// Completes when a batch should stop waiting for its reply. A batch has no timeout of its own.
    /// Unless `may_resend` is set, it waits at least until all its callers have given up, which
    /// `all_gone` signals.
    async fn until_given_up(
        &self,
        sent: Time,
        all_gone: impl Future<Output = ()>,
        may_resend: bool,
    ) {
        let target = &self.pool.address().target;
        let until_age = |age| sleep(sent.saturating_add(age).remaining());
        let overtaken = || async {
            until_age(self.overdue_after()).await;
            boxed(self.pool.until_new_connection_works(sent)).await;
        };

        let abandoned = async {
            all_gone.await;
            select(pin!(until_age(target.connect_timeout)), pin!(overtaken())).await;
        };

        if may_resend {
            select(pin!(abandoned), pin!(overtaken())).await;
        } else {
            abandoned.await;
        }
    }

    /// Returns how long a batch may go without a reply before we suspect that its connection is
    /// dead.
    fn overdue_after(&self) -> Duration {
        let unusual = MIN_OVERDUE.max(2 * *self.round_trip.lock());
        match self.kind {
            Kind::Read | Kind::Renewal => unusual,
            // Wait for at least the command timeout. The callers may have given up just because a
            // commit is slow, even though the connection works.
            Kind::Repeatable | Kind::Write | Kind::PreparedWrite => {
                unusual.max(self.pool.address().target.command_timeout)
            }
        }
    }

    /// Sends the requests as a prepared statement if possible, and otherwise as text.
    async fn ask(
        &self,
        connection: &mut Connection,
        requests: &[&Request],
        is_busy: bool,
    ) -> mysql_async::Result<Arc<[ResultSet]>> {
        if let [write] = requests
            && self.kind == Kind::PreparedWrite
            && !is_busy
            && connection.should_prepare()
            && let prepared = sql::prepared(&self.prefix, write)
            && let Some(written) = connection.execute(prepared).await?
        {
            return Ok([written].into());
        }

        let sql = (self.compose)(&self.prefix, requests, is_busy);
        connection.query(sql).await
    }
}

fn has_callers(batch: &[Queued]) -> bool {
    batch.iter().any(|queued| !queued.reply.is_closed())
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::net::TcpListener;

    use super::*;
    use crate::builtin::StoreConfig;
    use crate::builtin::mysql::url;

    #[tokio::test]
    async fn a_cancelled_request_does_not_open_a_connection() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("mysql://app@{}/shop", server.local_addr().unwrap());
        let address = url::read(&StoreConfig::of(&url).unwrap()).unwrap();
        let pool = Arc::new(Pool::new(address));
        let batcher = Batcher::new(&pool, "''", 1, 1, Kind::Repeatable, sql::verbatim);
        assert!(batcher.submit(Request::default()).now_or_never().is_none());
        // There is no event to wait for, so use a timeout. A slow machine can hide a connection,
        // but can't make the test fail.
        let accepted = timeout(Duration::from_millis(500), server.accept()).await;
        assert!(accepted.is_err());
    }
}
