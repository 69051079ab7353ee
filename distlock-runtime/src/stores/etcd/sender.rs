//! Sends the requests of all callers in shared transactions. A lone request never waits for company.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Either, join_all, select};
use futures_util::stream::FuturesUnordered;
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use super::batches::{Queue, Queued, Scope};
use super::client::{Client, NO_LEASE, TXN};
use super::layout::Layout;
use super::leases::Leases;
use super::messages::{Op, Txn, TxnAnswer};
use crate::clock::Time;
use crate::store::StoreError;
use crate::stores::coordination::Reply;

/// One transaction is prepared while the other waits for the disks.
const IN_FLIGHT: usize = 2;

/// A caller may give up sooner, but a transaction without an answer puts all its callers in doubt.
const SHORTEST_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct Sender {
    pub(super) client: Client,
    pub(super) layout: Layout,
    leases: Leases,
    /// When a transaction last ended without an answer, in nanoseconds.
    last_unanswered: AtomicU64,
}

pub(super) struct Request {
    /// In place of a lease, each put has the milliseconds for which its key must last.
    operations: Vec<Op>,
    timeout: Duration,
    answer: oneshot::Sender<Reply<TxnAnswer>>,
}

impl Request {
    pub(super) fn new(
        scope: Scope,
        operations: Vec<Op>,
        timeout: Duration,
    ) -> (Queued<Request>, oneshot::Receiver<Reply<TxnAnswer>>) {
        let (answer, answered) = oneshot::channel();
        let (count, bytes) = (operations.len(), operations.iter().map(Message::encoded_len).sum());
        (Queued { scope, operation_count: count, bytes, request: Request { operations, timeout, answer } }, answered)
    }
}

impl Sender {
    pub(super) fn new(client: Client, layout: Layout) -> Sender {
        Sender { client, layout, leases: Leases::default(), last_unanswered: AtomicU64::new(0) }
    }

    pub(super) fn has_answered_all(&self, since: Time) -> bool {
        self.last_unanswered.load(Ordering::Acquire) < since.as_nanos()
    }

    /// Admission control bounds the queue, and a request whose caller is gone is never sent.
    pub(super) async fn run(self: Arc<Self>, mut requests: mpsc::UnboundedReceiver<Queued<Request>>) {
        let (mut queue, mut flights, mut scopes) = (Queue::new(), FuturesUnordered::new(), Vec::<(u64, Scope)>::new());
        for number in 0.. {
            std::iter::from_fn(|| requests.try_recv().ok()).for_each(|request| queue.push(request));
            let in_flight = scopes.iter().map(|(_, scope)| *scope);
            let batch = if flights.len() < IN_FLIGHT { queue.next_batch(in_flight) } else { Vec::new() };
            if !batch.is_empty() {
                scopes.extend(batch.iter().map(|queued| (number, queued.scope)));
                flights.push(self.fly(number, batch.into_iter().map(|queued| queued.request).collect()));
                continue;
            }
            let landed = async { if flights.is_empty() { std::future::pending().await } else { flights.next().await } };
            match select(pin!(landed), pin!(requests.recv())).await {
                Either::Left((landed, _)) => scopes.retain(|(flight, _)| Some(*flight) != landed),
                Either::Right((Some(request), _)) => queue.push(request),
                Either::Right((None, _)) => return,
            }
        }
    }

    async fn fly(&self, number: u64, mut batch: Vec<Request>) -> u64 {
        let connected = if batch.iter().all(|request| request.answer.is_closed()) {
            Ok(())
        } else {
            self.client.connection().await.map(drop)
        };
        batch.retain(|request| !request.answer.is_closed());
        let answer = match connected {
            Ok(()) if batch.is_empty() => return number,
            Ok(()) => self.send(&batch).await,
            Err(error) => Err(error.nothing_done()),
        };
        match answer {
            // One request that etcd refuses fails them all.
            Err(error) if !error.is_transient() && batch.len() > 1 => {
                join_all(batch.into_iter().map(|request| Box::pin(self.fly_alone(request)))).await;
            }
            Err(error) => batch.into_iter().for_each(|request| drop(request.answer.send(Err(error.copy())))),
            Ok(TxnAnswer { header, succeeded, answers }) => {
                let mut answers = answers.into_iter();
                for request in batch {
                    let answers = answers.by_ref().take(request.operations.len()).collect();
                    drop(request.answer.send(Ok(TxnAnswer { header: header.clone(), succeeded, answers })));
                }
            }
        }
        number
    }

    async fn fly_alone(&self, request: Request) {
        let answer = self.send(std::slice::from_ref(&request)).await;
        drop(request.answer.send(answer));
    }

    async fn send(&self, batch: &[Request]) -> Reply<TxnAnswer> {
        match self.send_once(batch).await {
            Err(error) if error.to_string().contains(NO_LEASE) => {
                self.leases.forget();
                self.send_once(batch).await
            }
            answer => answer,
        }
    }

    async fn send_once(&self, batch: &[Request]) -> Reply<TxnAnswer> {
        let time = batch.iter().map(|request| request.timeout).fold(SHORTEST_TIMEOUT, Duration::max);
        let mut txn = Txn::of(batch.iter().flat_map(|request| request.operations.iter().cloned()).collect());
        let puts: Vec<_> = txn.success.iter_mut().flat_map(Op::puts).filter(|put| put.lease > 0).collect();
        for put in puts {
            let lease =
                self.leases.lasting(Duration::from_millis(put.lease.unsigned_abs()), &self.client, &self.layout, time);
            put.lease = lease.await.map_err(StoreError::nothing_done)?;
        }
        let answer: Reply<TxnAnswer> = self.client.call(TXN, &txn, time).await;
        if answer.as_ref().is_err_and(StoreError::is_unanswered) {
            self.last_unanswered.store(Time::now().as_nanos(), Ordering::Release);
        }
        // A missing answer would read as a key without nodes.
        let incomplete = || StoreError::unanswered(format!("{} left out a part of its answer", self.client.target));
        answer.and_then(|answer| if answer.answers.len() == txn.success.len() { Ok(answer) } else { Err(incomplete()) })
    }
}
