//! Requests in doubt: they had no answer, so they may have set a lock, or may set it yet.
//!
//! A server carries out the commands of a connection in their order. So an answer over the
//! connection of such a request proves that the request has been carried out, too, or never will
//! be.

use std::sync::Arc;

use futures_util::future::join_all;

use crate::clock::Time;
use crate::store::{Lock, Released, StoreError};
use crate::stores::Result;
use crate::stores::expiring_map::ExpiringMap;
use crate::stores::redis::transport::connection::{Connection, since};
use crate::stores::wait::waiters::Reply;

/// Connections stay open while notes have them. So a note keeps the latest ones.
const MAX_CONNECTIONS: usize = 4;

/// The requests in doubt of a store.
pub(crate) struct InDoubt(ExpiringMap<Entry>);

/// The requests in doubt for one lock.
#[derive(Default)]
struct Entry {
    /// The connection of each request. Nothing if that is closed or hangs, so that it can prove
    /// nothing.
    requests: Vec<Option<Arc<Connection>>>,
    /// Whether another request for the lock was granted, and the lock wasn't released since.
    granted: bool,
}

/// A request for locks. If it is dropped without an answer, it is in doubt.
pub(crate) struct InFlight<'a> {
    in_doubt: &'a InDoubt,
    locks: &'a [Lock<'a>],
    /// The connection that the request went over, once it was sent.
    pub(crate) sent_on: Option<Arc<Connection>>,
}

impl InDoubt {
    pub(crate) fn new() -> InDoubt {
        InDoubt(ExpiringMap::new())
    }

    /// Whether a request for one of the locks is in doubt.
    pub(crate) fn has(&self, locks: &[Lock<'_>]) -> bool {
        !self.0.is_empty()
            && locks
                .iter()
                .any(|lock| self.0.change(lock, |entry| entry.is_some()))
    }

    pub(crate) fn begin<'a>(&'a self, locks: &'a [Lock<'a>]) -> InFlight<'a> {
        InFlight {
            in_doubt: self,
            locks,
            sent_on: None,
        }
    }

    /// Releases a lock by `release`, and then over the connections of its requests in doubt, behind
    /// these.
    pub(crate) async fn release(
        &self,
        lock: &Lock<'_>,
        release: impl Future<Output = Result<Released>>,
    ) -> Result<Released> {
        let begin = Time::now();
        // `release` ends before the old connections are asked. One of them might release the lock,
        // and its answer might get lost. Then `release` would find nothing, and the holder would
        // get an error although it never lost its lock.
        let mut held = release.await?.held;
        let (connections, origin) = self.0.change(lock, |entry| match entry {
            Some(entry) => (entry.connections(), entry.origin(lock)),
            None => (Vec::new(), Origin::Unknown),
        });
        // If it is known what the lock came from, nobody has to wait for an old connection.
        if !held || origin == Origin::Unknown {
            held |= self.release_behind(&since(begin, lock), &connections).await;
        }
        if held {
            self.0.change(lock, |entry| Entry::freed(entry, origin));
        }
        Ok(Released {
            held,
            settled: !self.has(&[*lock]),
        })
    }

    /// Returns whether one of the releases has found the lock.
    async fn release_behind(&self, lock: &Lock<'_>, connections: &[Arc<Connection>]) -> bool {
        let releases = connections.iter().map(async |connection| {
            let reply = connection
                .release_behind(&Lock {
                    save: None,
                    ..*lock
                })
                .await;
            let has_reply = !reply.as_ref().is_err_and(StoreError::is_unanswered);
            self.0
                .change(lock, |entry| Entry::resolve(entry, connection, has_reply));
            reply.is_ok_and(|freed| freed == 1)
        });
        join_all(releases).await.contains(&true)
    }
}

/// Where a lock came from, if a release finds it held.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// From a request that was granted. Those in doubt may still come.
    Grant,
    /// From the only request in doubt.
    OnlyRequest,
    Unknown,
}

impl InFlight<'_> {
    /// Notes the end of the request. It stays in doubt if that was no answer.
    pub(crate) fn finish(&mut self, reply: &Result<Reply>) {
        if reply.as_ref().is_err_and(StoreError::is_unanswered) {
            return;
        }
        let Some(connection) = self.sent_on.take().filter(|_| !self.in_doubt.0.is_empty()) else {
            return;
        };
        let granted = matches!(reply, Ok(Reply::Granted(_)));
        for lock in self.locks {
            self.in_doubt.0.change(lock, |entry| {
                Entry::resolve(entry, &connection, true);
                if let Some(entry) = entry {
                    entry.granted |= granted;
                }
            });
        }
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let Some(connection) = self.sent_on.take() else {
            return;
        };
        for lock in self.locks {
            self.in_doubt
                .0
                .change(lock, |entry| entry.get_or_insert_default().add(&connection));
        }
    }
}

impl Entry {
    fn add(&mut self, connection: &Arc<Connection>) {
        if self.connections().len() >= MAX_CONNECTIONS
            && let Some(oldest) = self.requests.iter_mut().find(|request| request.is_some())
        {
            *oldest = None;
        }
        self.requests.push(Some(connection.clone()));
    }

    /// The connections, each once.
    fn connections(&self) -> Vec<Arc<Connection>> {
        let mut connections = Vec::new();
        for connection in self.requests.iter().flatten() {
            if !connections
                .iter()
                .any(|known| Arc::ptr_eq(known, connection))
            {
                connections.push(connection.clone());
            }
        }
        connections
    }

    /// Takes in an answer over a connection, or that there was none.
    fn resolve(entry: &mut Option<Entry>, connection: &Arc<Connection>, has_reply: bool) {
        let Some(Entry { requests, .. }) = entry else {
            return;
        };
        let is_sent_on = |request: &Option<Arc<_>>| {
            request
                .as_ref()
                .is_some_and(|sent_on| Arc::ptr_eq(sent_on, connection))
        };
        if has_reply {
            requests.retain(|request| !is_sent_on(request));
        } else {
            for request in requests.iter_mut().filter(|request| is_sent_on(request)) {
                *request = None;
            }
        }
        if requests.is_empty() {
            *entry = None;
        }
    }

    fn origin(&self, lock: &Lock<'_>) -> Origin {
        match self.requests.as_slice() {
            _ if self.granted => Origin::Grant,
            // A waiter may have been handed the lock, while its request is still in flight.
            [_] if !lock.waits => Origin::OnlyRequest,
            _ => Origin::Unknown,
        }
    }

    /// Takes in that the lock was held, and is free now.
    fn freed(entry: &mut Option<Entry>, origin: Origin) {
        if origin == Origin::OnlyRequest {
            *entry = None;
        } else if origin == Origin::Grant
            && let Some(entry) = entry
        {
            entry.granted = false;
        }
    }
}
