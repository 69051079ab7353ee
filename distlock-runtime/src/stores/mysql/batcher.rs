//! A queue of requests of one kind. All that queue while a batch is under way form the next batch,
//! which takes one round trip and one commit.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{Either, join, select};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{sleep, timeout};

use super::connection::{Connection, ResultSet};
use super::errors::explain;
use super::pool::Pool;
use super::sql::{Compose, Request};
use crate::clock::Time;
use crate::store::StoreError;
use crate::stores::Result;
use crate::sync::Mutex;

/// After this time, the next batch takes another connection. So a dead connection or a slow link
/// delays it no longer.
const STALL_TIMEOUT: Duration = Duration::from_millis(100);

/// The most batches of one lane that are under way.
const MAX_IN_FLIGHT: u32 = 4;

struct Queued {
    request: Request,
    reply: oneshot::Sender<Result<BatchReply>>,
}

#[derive(Clone)]
pub(super) struct BatchReply {
    /// Of all statements in the batch.
    pub(super) sets: Arc<[ResultSet]>,
    pub(super) sent: Time,
}

pub(super) struct Batcher {
    worker: Arc<Worker>,
    queue: OnceLock<mpsc::UnboundedSender<Queued>>,
}

struct Worker {
    pool: Arc<Pool>,
    prefix: String,
    max_len: usize,
    is_repeatable: bool,
    compose: Compose,
    /// Of the last batch that was answered.
    round_trip: Mutex<Duration>,
}

impl Batcher {
    pub(super) fn new(
        pool: &Arc<Pool>,
        prefix: &str,
        max_len: usize,
        is_repeatable: bool,
        compose: Compose,
    ) -> Batcher {
        Batcher {
            worker: Arc::new(Worker {
                pool: pool.clone(),
                prefix: prefix.to_owned(),
                max_len,
                is_repeatable,
                compose,
                round_trip: Mutex::default(),
            }),
            queue: OnceLock::new(),
        }
    }

    /// A request that is dropped in the queue is never sent.
    pub(super) async fn submit(&self, request: Request) -> Result<BatchReply> {
        let queue = self.queue.get_or_init(|| {
            let (sender, requests) = mpsc::unbounded_channel();
            tokio::spawn(self.worker.clone().run(requests));
            sender
        });
        let (reply, result) = oneshot::channel();
        let _ = queue.send(Queued { request, reply });
        result
            .await
            .unwrap_or_else(|_| Err(StoreError::unanswered("the store's thread has ended")))
    }
}

impl Worker {
    async fn run(self: Arc<Self>, mut queue: mpsc::UnboundedReceiver<Queued>) {
        let slots = Arc::new(Semaphore::new(MAX_IN_FLIGHT as usize));
        while let Ok(slot) = slots.clone().acquire_owned().await {
            let mut batch = Vec::new();
            if queue.recv_many(&mut batch, self.max_len).await == 0 {
                return;
            }
            // Requests join the batch until it has a connection. Otherwise, many small batches
            // would queue where connections are scarce.
            let connection = self.pool.get().await;
            while connection.is_ok()
                && batch.len() < self.max_len
                && let Ok(request) = queue.try_recv()
            {
                batch.push(request);
            }
            batch.sort_by(|one, other| one.request.name.cmp(&other.request.name));
            let is_busy = batch.len() > 1 || slots.available_permits() + 1 < MAX_IN_FLIGHT as usize;
            let worker = self.clone();
            let task = tokio::spawn(async move {
                let result = worker.send(connection, &mut batch, is_busy).await;
                for queued in batch {
                    let _ = queued.reply.send(result.clone());
                }
                drop(slot);
            });
            // On a slow link, the batches spread over a round trip.
            let spacing = *self.round_trip.lock() / MAX_IN_FLIGHT;
            let _ = timeout(STALL_TIMEOUT.max(spacing), task).await;
        }
    }

    async fn send(
        &self,
        mut next: Result<Connection>,
        batch: &mut Vec<Queued>,
        is_busy: bool,
    ) -> Result<BatchReply> {
        loop {
            let mut connection = next?;
            let may_repeat =
                std::mem::replace(&mut connection.was_used, true) && self.is_repeatable;
            batch.retain(|request| !request.reply.is_closed());
            if batch.is_empty() {
                self.pool.put(connection);
                return Err(StoreError::transient("the callers are gone"));
            }
            let requests: Vec<_> = batch.iter().map(|queued| &queued.request).collect();
            let sql = (self.compose)(&self.prefix, &requests, is_busy);
            let sent = Time::now();
            let all_gone = async {
                for request in &mut *batch {
                    request.reply.closed().await;
                }
            };
            let given_up = join(all_gone, sleep(self.pool.address().target.connect_timeout));
            let server = connection.server.clone();
            let result = match select(pin!(connection.query(sql)), pin!(given_up)).await {
                Either::Left((Ok(sets), _)) => Ok(BatchReply { sets, sent }),
                Either::Left((Err(error), _)) => Err(explain(error, &server)),
                Either::Right(_) => Err(StoreError::unanswered(format!("{server} did not answer"))),
            };
            // After an error, the end of the connection rolls the batch back.
            let Err(error) = &result else {
                *self.round_trip.lock() = sent.age();
                self.pool.put(connection);
                return result;
            };
            if error.is_unanswered() {
                self.pool.clear();
            }
            if !(may_repeat && error.is_interrupted()) {
                return result;
            }
            next = self.pool.get().await;
        }
    }
}
