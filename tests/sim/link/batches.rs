//! Simulates how the PostgreSQL and Redis stores batch requests (group commit). The requests in a
//! batch are delayed or lost together, and a release may overtake an acquisition. A cancelled
//! request is dropped from its batch, unless the batch has already been sent.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::{Semaphore, oneshot};

use super::disruptions::Cause;
use super::{Link, Server};
use crate::sim::{beside, here, thread};
use crate::store::StoreError;

/// On average, one batch in `ROLLED_BACK` is rolled back after [`LOCK_TIMEOUT`].
const ROLLED_BACK: u8 = 10;
const LOCK_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Acquisitions,
    Releases,
}

#[derive(Default)]
pub(crate) struct Batches {
    /// The connection pools, indexed by process and thread.
    pools: Mutex<BTreeMap<(usize, usize), Arc<Pool>>>,
    /// The number of requests that shared a batch with other requests.
    pub(crate) members: AtomicUsize,
}

struct Pool {
    connections: Semaphore,
    /// The batch that is currently collecting requests, for each kind of request.
    open: Mutex<[Vec<Member>; 2]>,
}

type Answer = Box<dyn Any + Send>;

struct Member {
    request: Box<dyn FnOnce(&Server) -> Answer + Send>,
    timeout: Duration,
    caller: oneshot::Sender<Answer>,
}

impl Link {
    /// Sends a request as part of a batch, or on its own if batching is disabled for this link.
    pub(crate) async fn ask_in_batch<T: Send + 'static>(
        &self,
        kind: Kind,
        timeout: Duration,
        request: impl FnOnce(&Server) -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        let Some(batches) = &self.batches else {
            return self.ask(timeout, request).await;
        };
        let new = || {
            Arc::new(Pool {
                connections: Semaphore::new(2),
                open: Mutex::default(),
            })
        };
        let pool = batches
            .pools
            .lock()
            .unwrap()
            .entry((here().name, thread()))
            .or_insert_with(new)
            .clone();
        let (caller, answer) = oneshot::channel();
        {
            let batch = &mut pool.open.lock().unwrap()[kind as usize];
            batch.push(Member {
                request: Box::new(|server| Box::new(request(server))),
                timeout,
                caller,
            });
            if batch.len() == 1 {
                tokio::spawn(beside(self.clone().send_open_batch(pool.clone(), kind)));
            }
        }
        match tokio::time::timeout(timeout, answer).await {
            Ok(Ok(answer)) => Ok(*answer.downcast().unwrap()),
            _ => Err(StoreError::unanswered("a batch had no answer in time")),
        }
    }

    /// Waits for a free connection, and then sends the batch. Other requests can join the batch
    /// during the wait.
    async fn send_open_batch(self, pool: Arc<Pool>, kind: Kind) {
        let _connection = pool.connections.acquire().await.unwrap();
        let members = std::mem::take(&mut pool.open.lock().unwrap()[kind as usize]);
        if members.len() > 1 && fastrand::u8(..ROLLED_BACK) == 0 {
            (self.server.disruptions).begin(here().name, Cause::Network, LOCK_TIMEOUT);
            tokio::time::sleep(LOCK_TIMEOUT).await;
            join_all(
                members
                    .into_iter()
                    .map(|member| self.send_batch(vec![member])),
            )
            .await;
        } else {
            self.send_batch(members).await;
        }
    }

    async fn send_batch(&self, mut members: Vec<Member>) {
        members.retain(|member| !member.caller.is_closed());
        let Some(timeout) = members.iter().map(|member| member.timeout).max() else {
            return;
        };
        if let Some(batches) = self.batches.as_ref().filter(|_| members.len() > 1) {
            batches.members.fetch_add(members.len(), Ordering::Relaxed);
        }
        let (requests, callers): (Vec<_>, Vec<_>) = members
            .into_iter()
            .map(|one| (one.request, one.caller))
            .unzip();
        let answers = self.ask(timeout, |server| {
            requests
                .into_iter()
                .map(|run| run(server))
                .collect::<Vec<_>>()
        });
        for (caller, answer) in callers.into_iter().zip(answers.await.unwrap_or_default()) {
            drop(caller.send(answer));
        }
    }
}
