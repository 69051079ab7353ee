//! A queue of requests of one kind. All that queue while a batch is under way form the next batch,
//! which takes one round trip and one commit.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{Either, join, select};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{sleep, timeout};

use super::connection::{Connection, Outcome};
use super::errors::explain;
use super::pool::Pool;
use super::sql::{Compose, Request};
use crate::clock::Time;
use crate::store::StoreError;
use crate::stores::Result;
use crate::sync::Mutex;

/// After this time, the next batch takes another connection. So a dead connection or a slow link
/// delays it no longer.
const STALL: Duration = Duration::from_millis(100);

/// The most batches of one lane that are under way.
const MAX_IN_FLIGHT: u32 = 4;

struct Queued {
    request: Request,
    reply: oneshot::Sender<Result<Answer>>,
}

#[derive(Clone)]
pub(super) struct Answer {
    /// Of all statements in the batch.
    pub(super) outcomes: Arc<[Outcome]>,
    pub(super) sent: Time,
}

pub(super) struct Kind {
    pub(super) most_requests: usize,
    /// Whether a batch may be sent twice.
    pub(super) is_repeatable: bool,
    pub(super) compose: Compose,
}

pub(super) struct Lane {
    shared: Arc<Shared>,
    queue: OnceLock<mpsc::UnboundedSender<Queued>>,
}

struct Shared {
    pool: Arc<Pool>,
    prefix: String,
    kind: Kind,
    /// Of the last batch that was answered.
    round_trip: Mutex<Duration>,
}

impl Lane {
    pub(super) fn new(pool: &Arc<Pool>, prefix: &str, kind: Kind) -> Lane {
        Lane {
            shared: Arc::new(Shared {
                pool: pool.clone(),
                prefix: prefix.to_owned(),
                kind,
                round_trip: Mutex::default(),
            }),
            queue: OnceLock::new(),
        }
    }

    /// A request that is dropped in the queue is never sent.
    pub(super) async fn ask(&self, request: Request) -> Result<Answer> {
        let queue = self.queue.get_or_init(|| {
            let (sender, requests) = mpsc::unbounded_channel();
            tokio::spawn(self.shared.clone().serve(requests));
            sender
        });
        let (reply, answer) = oneshot::channel();
        let _ = queue.send(Queued { request, reply });
        answer
            .await
            .unwrap_or_else(|_| Err(StoreError::unanswered("the store's thread has ended")))
    }
}

impl Shared {
    async fn serve(self: Arc<Self>, mut queue: mpsc::UnboundedReceiver<Queued>) {
        let slots = Arc::new(Semaphore::new(MAX_IN_FLIGHT as usize));
        while let Ok(slot) = slots.clone().acquire_owned().await {
            let (shared, mut batch) = (self.clone(), Vec::new());
            if queue.recv_many(&mut batch, self.kind.most_requests).await == 0 {
                return;
            }
            // Requests join the batch until it has a connection. Otherwise, many small batches
            // would queue where connections are scarce.
            let connection = self.pool.get().await;
            while connection.is_ok()
                && batch.len() < self.kind.most_requests
                && let Ok(request) = queue.try_recv()
            {
                batch.push(request);
            }
            batch.sort_by(|one, other| one.request.name.cmp(&other.request.name));
            let is_crowded =
                batch.len() > 1 || slots.available_permits() + 1 < MAX_IN_FLIGHT as usize;
            let task = tokio::spawn(async move {
                let answer = shared.send(connection, &mut batch, is_crowded).await;
                for Queued { reply, .. } in batch {
                    let _ = reply.send(answer.clone());
                }
                drop(slot);
            });
            // On a slow link, the batches spread over a round trip.
            let spacing = *self.round_trip.lock() / MAX_IN_FLIGHT;
            let _ = timeout(STALL.max(spacing), task).await;
        }
    }

    async fn send(
        &self,
        mut next: Result<Connection>,
        batch: &mut Vec<Queued>,
        is_crowded: bool,
    ) -> Result<Answer> {
        loop {
            let mut connection = next?;
            let may_repeat =
                std::mem::replace(&mut connection.was_used, true) && self.kind.is_repeatable;
            batch.retain(|request| !request.reply.is_closed());
            if batch.is_empty() {
                self.pool.give_back(connection);
                return Err(StoreError::transient("the callers are gone"));
            }
            let requests: Vec<_> = batch.iter().map(|queued| &queued.request).collect();
            let (sql, sent) = (
                (self.kind.compose)(&self.prefix, &requests, is_crowded),
                Time::now(),
            );
            let all_gone = async {
                for request in &mut *batch {
                    request.reply.closed().await;
                }
            };
            let given_up = join(all_gone, sleep(self.pool.address().target.connect_timeout));
            let server = connection.server.clone();
            let answer = match select(pin!(connection.query(sql)), pin!(given_up)).await {
                Either::Left((Ok(outcomes), _)) => Ok(Answer { outcomes, sent }),
                Either::Left((Err(error), _)) => Err(explain(error, &server)),
                Either::Right(_) => Err(StoreError::unanswered(format!("{server} did not answer"))),
            };
            // After an error, the end of the connection rolls the batch back.
            let Err(error) = &answer else {
                *self.round_trip.lock() = sent.age();
                self.pool.give_back(connection);
                return answer;
            };
            if error.is_unanswered() {
                self.pool.clear();
            }
            if !(may_repeat && error.is_interrupted()) {
                return answer;
            }
            next = self.pool.get().await;
        }
    }
}
