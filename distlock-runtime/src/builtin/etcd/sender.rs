//! Sends the requests of many callers as one etcd transaction (group commit).
//!
//! Each request is a [`TxnPart`], a list of operations whose conditions are wrapped in nested
//! transactions. A failed comparison therefore affects only the caller that made it.
//!
//! 1. The caller obtains a lease for each of its puts (see `leases`) and queues the request.
//! 2. A task on the store's thread takes all queued requests that fit into one transaction and
//!    don't conflict with a request in flight (see `batches`). The task never waits for a batch to
//!    fill. Requests accumulate only while [`MAX_IN_FLIGHT`] transactions are in flight, or behind
//!    a conflict.
//! 3. Once it has a connection, the task drops the requests whose callers are gone and sends the
//!    rest.
//! 4. The task splits the reply among the callers. If etcd rejected the whole transaction, each
//!    request is resent on its own, so that only the faulty one fails.
//!
//! If a caller is cancelled while creating a node, its release can't overtake the create request.
//! Either the create request is never sent, or it blocks conflicting requests for the key until its
//! transaction finishes. The exception is a transaction that received no reply, which etcd may
//! still apply later. `Client::last_unanswered` records the last time a transaction went
//! unanswered.

use std::collections::BTreeMap;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use super::batches::{Queue, Queued, RequestKind, Scope};
use super::leases::{LISTED, Lease, LeaseFit, Terms};
use super::messages::{Op, Txn, TxnAnswer};
use super::{Client, Etcd};
use crate::base::clock::Time;
use crate::base::erased::{boxed, join_all};
use crate::base::task;
use crate::builtin::Result;
use crate::store::{Cause, StoreError};

/// The limit on transactions in flight, per queue. With two, etcd prepares one transaction while
/// the other waits for the disks.
const MAX_IN_FLIGHT: usize = 2;

/// Once this much time has passed since the last send, another transaction can start even if
/// [`MAX_IN_FLIGHT`] transactions are already in flight.
const HEAD_START: Duration = Duration::from_millis(100);

/// The shortest timeout of a transaction, however short the lock manager's command timeout is.
const MIN_TIMEOUT: Duration = Duration::from_millis(500);

/// One caller's part of a transaction.
pub(super) struct TxnPart {
    operations: Vec<Op>,
    /// The leases that these operations use.
    ///
    /// Using a lease can require an extra put or comparison (see `Terms`). Those are added once per
    /// transaction rather than once per part, because callers share leases and etcd doesn't allow a
    /// transaction to write the same key twice.
    leases: Vec<Lease>,
    timeout: Duration,
    answer: oneshot::Sender<Result<TxnAnswer>>,
}

/// Returns a put for a key that must last for `ttl`. The put's `lease` field holds the ttl in
/// milliseconds until [`Etcd::send_once`] replaces it with a lease ID.
pub(super) fn put(key: String, value: String, ttl: Duration) -> Op {
    Op::put(
        key,
        value,
        i64::try_from(ttl.as_millis() + 1).unwrap_or(i64::MAX),
    )
}

impl Etcd {
    /// Sends operations as part of a shared transaction, and returns their replies.
    pub(super) async fn send(
        &self,
        scope: Scope,
        operations: Vec<Op>,
        time: Duration,
    ) -> Result<TxnAnswer> {
        self.send_with(scope, operations, LeaseFit::Loose, time)
            .await
    }

    /// Like [`send`](Self::send), but `fit` controls how far the written keys may outlive their
    /// ttl.
    pub(super) async fn send_with(
        &self,
        scope: Scope,
        operations: Vec<Op>,
        fit: LeaseFit,
        time: Duration,
    ) -> Result<TxnAnswer> {
        match self.send_once(scope, operations.clone(), fit, time).await {
            Err(error) if error.is(Cause::LeaseNotFound) => {
                // Somebody has closed or revoked a cached lease. etcd has applied nothing, so retry
                // with new leases.
                self.client.leases.lock().clear();
                self.send_once(scope, operations, fit, time).await
            }
            answer => answer,
        }
    }

    /// Gets the leases for the puts, queues the request, and waits for its reply. The timeout
    /// `time` applies to each lease and to the transaction separately.
    async fn send_once(
        &self,
        scope: Scope,
        mut operations: Vec<Op>,
        fit: LeaseFit,
        time: Duration,
    ) -> Result<TxnAnswer> {
        let late = || {
            StoreError::unanswered(format!(
                "{} did not answer within {time:?}",
                self.client.target
            ))
        };

        // Reserve all leases before awaiting any, so that new leases are requested concurrently.
        let mut reserved = Vec::new();
        for put in operations
            .iter_mut()
            .flat_map(Op::puts)
            .filter(|put| put.lease > 0)
        {
            let ttl = Duration::from_millis(put.lease.unsigned_abs());
            reserved.push((self.client.reserve_lease(ttl, fit, &put.key, time), put));
        }

        let mut leases = Vec::new();
        for (grant, put) in reserved {
            let lease = timeout(time, grant.lease())
                .await
                .map_err(|_| late().nothing_done())??;
            put.lease = lease.id;
            if !matches!(lease.terms, Terms::None) {
                leases.push(lease);
            }
        }

        let (answer, answered) = oneshot::channel();
        let operation_count = operations.len() + leases.len();
        let bytes = operations.iter().map(Message::encoded_len).sum();
        let request = TxnPart {
            operations,
            leases,
            timeout: time,
            answer,
        };

        let queue = if scope.kind == RequestKind::Renewal {
            &self.renewals
        } else {
            &self.others
        };
        // If the thread has stopped, the failed send drops `answer`, which causes an error below.
        let _ = queue.send(Queued {
            scope,
            operation_count,
            bytes,
            request,
        });

        let answer = timeout(time, answered).await.map_err(|_| late())?;
        answer.unwrap_or_else(|_| {
            Err(StoreError::unanswered(
                "the store's background thread has stopped",
            ))
        })
    }
}

impl Client {
    /// Runs the sender task of one queue, until the store is dropped.
    ///
    /// The channel is unbounded, because the lock manager's admission control bounds the requests.
    pub(super) async fn send_queued(
        self: Arc<Self>,
        mut requests: mpsc::UnboundedReceiver<Queued<TxnPart>>,
    ) {
        while task::panics(self.send_batches(&mut requests)).await {}
    }

    async fn send_batches(&self, requests: &mut mpsc::UnboundedReceiver<Queued<TxnPart>>) {
        let mut queue = Queue::new();
        let mut in_flight = FuturesUnordered::new();
        // The scope of each request in flight, paired with the ID of its batch.
        let mut scopes = Vec::<(u64, Scope)>::new();
        let mut overdue = Instant::now();

        for number in 0.. {
            while let Ok(request) = requests.try_recv() {
                queue.push(request);
            }

            // Renewals may overtake each other, so a renewal in flight blocks nothing.
            let busy = scopes
                .iter()
                .map(|(_, scope)| *scope)
                .filter(|scope| scope.kind != RequestKind::Renewal);
            let has_room = in_flight.len() < MAX_IN_FLIGHT || Instant::now() >= overdue;
            let batch = if has_room {
                queue.next_batch(busy)
            } else {
                Vec::new()
            };
            if !batch.is_empty() {
                overdue = Instant::now() + HEAD_START;
                scopes.extend(batch.iter().map(|queued| (number, queued.scope)));
                in_flight.push(self.send_batch(
                    number,
                    batch.into_iter().map(|queued| queued.request).collect(),
                ));
                continue;
            }

            // Nothing can be sent now. Wait until a new request arrives, a transaction finishes, or
            // `HEAD_START` elapses.
            let finished = async {
                match (in_flight.is_empty(), has_room) {
                    (true, _) => pending().await,
                    (false, true) => in_flight.next().await,
                    (false, false) => timeout_at(overdue, in_flight.next()).await.ok().flatten(),
                }
            };
            match select(pin!(finished), pin!(requests.recv())).await {
                Either::Left((finished, _)) => scopes.retain(|(sent, _)| Some(*sent) != finished),
                Either::Right((Some(request), _)) => queue.push(request),
                Either::Right((None, _)) => return,
            }
        }
    }

    /// Sends a batch, and delivers the replies. Returns `number`, which identifies the batch.
    async fn send_batch(&self, number: u64, mut batch: Vec<TxnPart>) -> u64 {
        if batch.iter().all(|request| request.answer.is_closed()) {
            return number;
        }

        let connected = self.link.get().await.map(drop);
        // Drop the requests of callers that gave up while we were connecting.
        batch.retain(|request| !request.answer.is_closed());
        let answer = match connected {
            Ok(()) if batch.is_empty() => return number,
            Ok(()) => self.send(&batch).await,
            Err(error) => Err(error.nothing_done()),
        };

        // A send to a caller fails only if that caller has given up, so its error is ignored.
        match answer {
            // One faulty request makes etcd reject the whole transaction. Nothing was applied, so
            // send each request alone.
            Err(error)
                if (!error.is_transient() || error.is(Cause::LeaseNotFound)) && batch.len() > 1 =>
            {
                join_all(
                    batch
                        .into_iter()
                        .map(|request| boxed(self.send_alone(request))),
                )
                .await;
            }
            Err(error) => {
                for request in batch {
                    let _ = request.answer.send(Err(error.clone()));
                }
            }
            Ok(TxnAnswer {
                header,
                succeeded,
                answers,
            }) => {
                let mut answers = answers.into_iter();
                for request in batch {
                    let answers = answers.by_ref().take(request.operations.len()).collect();
                    let _ = request.answer.send(Ok(TxnAnswer {
                        header: header.clone(),
                        succeeded,
                        answers,
                    }));
                }
            }
        }

        number
    }

    async fn send_alone(&self, request: TxnPart) {
        let answer = self.send(std::slice::from_ref(&request)).await;
        let _ = request.answer.send(answer);
    }

    /// Sends the operations of `batch` as one transaction, together with the extra puts and
    /// comparisons that their leases require (see `Terms`).
    async fn send(&self, batch: &[TxnPart]) -> Result<TxnAnswer> {
        // Use the longest timeout in the batch, even though some callers might give up sooner. A
        // transaction that times out is costly: etcd could still apply it later, so every caller
        // left without a reply has to repeat its release.
        let time = batch
            .iter()
            .map(|request| request.timeout)
            .fold(self.target.command_timeout.max(MIN_TIMEOUT), Duration::max);

        let leases: BTreeMap<_, _> = batch
            .iter()
            .flat_map(|request| &request.leases)
            .map(|lease| (lease.id, lease.terms))
            .collect();

        let mut txn = Txn::of(
            batch
                .iter()
                .flat_map(|request| request.operations.iter().cloned())
                .collect(),
        );
        for (id, terms) in leases {
            match terms {
                Terms::None => {}
                Terms::Listed { last_hour } => {
                    let listing = self.layout.long_lease(last_hour, id);
                    txn.success.push(Op::put(listing, LISTED.to_owned(), id));
                }
                Terms::Open { revision } => {
                    let is_open = self.layout.open_lease(id).has_revision(revision);
                    txn.compare.push(is_open);
                }
            }
        }

        let answer = self.txn(&txn, time).await;
        if answer.as_ref().is_err_and(StoreError::is_unanswered) {
            *self.last_unanswered.lock() = Time::now();
        }

        match answer {
            Ok(answer) if !answer.succeeded && !txn.compare.is_empty() => {
                let text = format!(
                    "the shared lease that this request used on {} no longer accepts new keys",
                    self.target
                );
                Err(StoreError::transient(text).because(Cause::LeaseNotFound))
            }
            // Reject an incomplete reply, because a missing part would make a key appear to have no
            // nodes.
            Ok(answer) if answer.answers.len() != txn.success.len() => Err(StoreError::unanswered(
                format!("{} returned an incomplete response", self.target),
            )),
            answer => answer,
        }
    }
}
