//! The way of a request: it gets its leases, and then joins a queue of the sender.

use std::time::Duration;

use prost::Message;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::Etcd;
use super::batches::{Kind, Queued, Scope};
use super::client::lacks_lease;
use super::messages::{Op, TxnAnswer};
use super::sender::Request;
use crate::store::StoreError;
use crate::stores::coordination::Reply;

/// Writes a key that must last for `ttl`. Until the request has its leases, the put has the milliseconds in place of one.
pub(super) fn put(key: String, value: String, ttl: Duration) -> Op {
    Op::put(key, value, i64::try_from(ttl.as_millis() + 1).unwrap_or(i64::MAX))
}

impl Etcd {
    pub(super) async fn send(&self, scope: Scope, operations: Vec<Op>, time: Duration) -> Reply<TxnAnswer> {
        match self.send_once(scope, operations.clone(), time).await {
            Err(error) if lacks_lease(&error) => {
                // Somebody has revoked a lease.
                self.client.leases.lock().clear();
                self.send_once(scope, operations, time).await
            }
            answer => answer,
        }
    }

    /// The grant and the transaction each have `time`.
    async fn send_once(&self, scope: Scope, mut operations: Vec<Op>, time: Duration) -> Reply<TxnAnswer> {
        let late = || StoreError::unanswered(format!("{} did not answer within {time:?}", self.client.target));
        let mut reserved = Vec::new();
        for put in operations.iter_mut().flat_map(Op::puts).filter(|put| put.lease > 0) {
            let ttl = Duration::from_millis(put.lease.unsigned_abs());
            reserved.push((self.client.reserve_lease(ttl, &put.key, time), put));
        }
        let mut listings = Vec::new();
        for (grant, put) in reserved {
            let lease = timeout(time, grant.lease()).await.map_err(|_| late().nothing_done())??;
            put.lease = lease.id;
            listings.extend(lease.last_hour.map(|hour| (self.layout.long_lease(hour, lease.id), lease.id)));
        }
        let (answer, answered) = oneshot::channel();
        let operation_count = operations.len() + listings.len();
        let bytes = operations.iter().map(Message::encoded_len).sum();
        let request = Request { operations, listings, timeout: time, answer };
        let queue = if scope.kind == Kind::Renewal { &self.renewals } else { &self.others };
        // If the thread has ended, the answer says so.
        drop(queue.send(Queued { scope, operation_count, bytes, request }));
        let answer = timeout(time, answered).await.map_err(|_| late())?;
        answer.unwrap_or_else(|_| Err(StoreError::unanswered("the store's thread has ended")))
    }
}
