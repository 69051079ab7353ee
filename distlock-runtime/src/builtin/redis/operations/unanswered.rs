//! Tracks acquisitions that never received a reply.
//!
//! An unanswered request may have set a lock, or may still set it. A release sent over another
//! connection could overtake that request, and the lock would then block other callers until it
//! expires.
//!
//! # Data
//!
//! [`Unanswered`] maps a lock (token and key) to a [`PendingRequests`] entry, which lists the
//! connection of each unanswered request. An entry expires a few seconds after the lock's ttl.
//!
//! # Invariant
//!
//! Redis runs each connection's commands in order. A reply to a later command on the same
//! connection therefore proves that the request has either run or never will. The only command that
//! can be written ahead of an earlier acquisition is a batched release, so step 4 closes the open
//! batches first.
//!
//! A request stays unanswered until its own connection replies. Finding the lock held proves
//! nothing, because another request or a hand-over from the queue may have set it.
//!
//! # Steps
//!
//! 1. Each acquisition runs under an [`InFlight`] guard. If the acquisition is cancelled or
//!    receives no reply, the guard adds its connection to the entry.
//! 2. A reply to a later acquisition of the same lock resolves the requests on that connection.
//! 3. A release is first sent over the current connection.
//! 4. The release is then repeated over each connection in the entry. A reply resolves the requests
//!    on that connection. If there is no reply, the connection is dropped and its requests stay
//!    unanswered.
//! 5. As long as the entry exists, a release reports `settled: false`, and the lock manager repeats
//!    the release later.

use std::sync::Arc;

use crate::base::clock::Time;
use crate::base::erased::join_all;
use crate::builtin::Result;
use crate::builtin::expiring_map::ExpiringMap;
use crate::builtin::net::reconnect::Usable;
use crate::builtin::redis::protocol::outcomes::Freed;
use crate::builtin::redis::transport::connection::{Connection, since};
use crate::builtin::wait::waiters::AcquireReply;
use crate::store::{Lock, Released, StoreError};

/// The maximum number of connections that an entry keeps open. At the limit, adding a request drops
/// the connection of the oldest request.
const MAX_CONNECTIONS: usize = 4;

/// The unanswered requests of a store.
pub(crate) struct Unanswered(ExpiringMap<PendingRequests>);

/// The unanswered requests for one lock.
#[derive(Default)]
struct PendingRequests {
    /// The connection of each request, or `None` if the connection failed or was dropped to stay
    /// within [`MAX_CONNECTIONS`]. Without its connection, a request can't be resolved by a reply.
    requests: Vec<Option<Arc<Connection>>>,
}

/// A guard for an acquisition in flight. If the guard is dropped before a reply arrives, it records
/// the acquisition as unanswered.
pub(crate) struct InFlight<'a> {
    unanswered: &'a Unanswered,
    locks: &'a [Lock<'a>],
    /// The connection of the request. `None` before the request is sent, and after its reply.
    pub(crate) sent_on: Option<Arc<Connection>>,
}

impl Unanswered {
    pub(crate) fn new() -> Unanswered {
        Unanswered(ExpiringMap::new())
    }

    /// Returns `true` if a request for one of the locks is unanswered.
    pub(crate) fn has(&self, locks: &[Lock<'_>]) -> bool {
        !self.0.is_empty()
            && locks
                .iter()
                .any(|lock| self.0.change(lock, |entry| entry.is_some()))
    }

    /// Returns the guard for an acquisition of `locks`.
    pub(crate) fn begin<'a>(&'a self, locks: &'a [Lock<'a>]) -> InFlight<'a> {
        InFlight {
            unanswered: self,
            locks,
            sent_on: None,
        }
    }

    /// Awaits `release`, and then repeats the release on the connections of the lock's unanswered
    /// requests (steps 3 to 5).
    pub(crate) async fn release(
        &self,
        lock: &Lock<'_>,
        release: impl Future<Output = Result<Released>>,
    ) -> Result<Released> {
        let begin = Time::now();
        // Finish `release` before repeating it on the connections of unanswered requests.
        // Otherwise, a repeated release could delete the lock first, and its reply could be lost.
        // `release` would then find nothing, and wrongly report that the holder had lost the lock.
        let mut held = release.await?.held;

        let mut connections = self.0.change(lock, |entry| {
            entry
                .as_ref()
                .map_or_else(Vec::new, PendingRequests::connections)
        });

        // Don't make a holder wait for a connection that is known to hang. Its requests stay
        // unanswered, so the lock manager's next release covers them.
        connections.retain(|connection| !held || connection.is_usable());
        held |= self.release_behind(&since(begin, lock), &connections).await;

        Ok(Released {
            held,
            settled: !self.has(&[*lock]),
        })
    }

    /// Releases the lock over each connection. Returns `true` if one of the releases found it held.
    async fn release_behind(&self, lock: &Lock<'_>, connections: &[Arc<Connection>]) -> bool {
        let releases = connections.iter().map(async |connection| {
            let reply = connection
                .release_behind(&Lock {
                    save: None,
                    ..*lock
                })
                .await;
            let has_reply = !reply.as_ref().is_err_and(StoreError::may_have_run);
            self.0.change(lock, |entry| {
                if has_reply {
                    PendingRequests::resolve(entry, connection);
                } else if let Some(entry) = entry {
                    entry.drop_connection(connection);
                }
            });
            reply.is_ok_and(|freed| freed == Freed::Released)
        });

        join_all(releases).await.contains(&true)
    }
}

impl InFlight<'_> {
    /// Records the outcome of the request. If the server replied, this disarms the guard and
    /// resolves earlier requests on the same connection. If the outcome is unknown, it does
    /// nothing.
    pub(crate) fn finish(&mut self, reply: &Result<AcquireReply>) {
        if reply.as_ref().is_err_and(StoreError::may_have_run) {
            return;
        }
        let Some(connection) = self.sent_on.take() else {
            return;
        };
        if self.unanswered.0.is_empty() {
            return;
        }

        for lock in self.locks {
            self.unanswered
                .0
                .change(lock, |entry| PendingRequests::resolve(entry, &connection));
        }
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let Some(connection) = self.sent_on.take() else {
            return;
        };

        for lock in self.locks {
            self.unanswered
                .0
                .change(lock, |entry| entry.get_or_insert_default().add(&connection));
        }
    }
}

impl PendingRequests {
    /// Adds an unanswered request.
    fn add(&mut self, connection: &Arc<Connection>) {
        if self.connections().len() >= MAX_CONNECTIONS
            && let Some(oldest) = self.requests.iter_mut().find(|request| request.is_some())
        {
            *oldest = None;
        }

        self.requests.push(Some(connection.clone()));
    }

    /// Returns the connections, without duplicates.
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

    /// Removes the requests that were sent on `connection`, after a reply on that connection.
    /// Removes the whole entry if no requests are left.
    fn resolve(entry: &mut Option<PendingRequests>, connection: &Arc<Connection>) {
        let Some(PendingRequests { requests }) = entry else {
            return;
        };

        requests.retain(|request| !is_sent_on(request.as_ref(), connection));
        if requests.is_empty() {
            *entry = None;
        }
    }

    /// Drops `connection`, which has not replied. Its requests stay unanswered.
    fn drop_connection(&mut self, connection: &Arc<Connection>) {
        for request in &mut self.requests {
            if is_sent_on(request.as_ref(), connection) {
                *request = None;
            }
        }
    }
}

/// Returns `true` if `request` was sent on `connection`, and can still be resolved.
fn is_sent_on(request: Option<&Arc<Connection>>, connection: &Arc<Connection>) -> bool {
    request.is_some_and(|sent_on| Arc::ptr_eq(sent_on, connection))
}
