//! State that is shared by all of a store's connections.
//!
//! It tracks how quickly the server replies, which connections are outdated, and which backend
//! processes have been abandoned.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio_postgres::Client;
use tracing::warn;

use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::types::options::COMMAND_TIMEOUT;

/// The lower bound of [`Health::grace`].
const MIN_GRACE: Duration = Duration::from_millis(300);

/// How often to repeat the warning that commits are waiting for a synchronous standby.
const WARNING_PERIOD: Duration = Duration::from_secs(60);

/// Identifies a backend process by its pid and its start time in microseconds since 1970, formatted
/// as an SQL row value. The pid alone isn't enough, because it may be reused or may belong to
/// another client after a failover.
pub(super) type BackendId = String;

/// The state that all connections of a store share.
#[derive(Default)]
pub(crate) struct Health {
    /// The number of requests that have timed out.
    timeouts: AtomicU64,
    /// The number of times that the choice of a primary has changed. A connection from an earlier
    /// term is treated as closed.
    term: AtomicU64,
    /// The number of connections that have broken or become outdated.
    losses: AtomicU64,
    /// The round-trip time of the latest reply.
    latency: Mutex<Duration>,
    /// When the latest reply arrived.
    last_reply: Mutex<Time>,
    /// The backend processes of connections that were closed while busy, each with its host.
    abandoned: Mutex<Vec<(String, BackendId)>>,
    /// The earliest time for the next warning about a synchronous standby.
    next_warning: Mutex<Time>,
}

impl Health {
    pub(super) fn timeouts(&self) -> u64 {
        self.timeouts.load(Ordering::Relaxed)
    }

    pub(super) fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed)
    }

    /// Makes all open connections unusable, because they may lead to a former primary.
    pub(super) fn end_term(&self) {
        self.term.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that a connection has broken, so the next one may lead to another server.
    pub(super) fn lost_connection(&self) {
        self.losses.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a number that increases with each lost connection, and with each new primary.
    pub(super) fn epoch(&self) -> u64 {
        self.term() + self.losses.load(Ordering::Relaxed)
    }

    /// Records the reply to a request that was sent at `sent`.
    pub(super) fn replied(&self, sent: Time) {
        let now = Time::now();
        *self.latency.lock() = now.saturating_since(sent);
        *self.last_reply.lock() = now;
    }

    /// Records that a request timed out after `time`, so that every connection is pinged before its
    /// next use. The timeout is ignored if `time` was too short for this server's latency and other
    /// requests are still receiving replies.
    pub(super) fn timed_out(&self, time: Duration) {
        let expected = (2 * *self.latency.lock()).min(COMMAND_TIMEOUT);
        if time.max(self.last_reply.lock().age()) >= expected {
            self.timeouts.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns how long to wait for the reply to a ping or a cancelled request before closing its
    /// connection. We wait longer on a slow server, because opening a new connection would take
    /// several round trips.
    pub(super) fn grace(&self) -> Duration {
        (2 * *self.latency.lock()).clamp(MIN_GRACE, COMMAND_TIMEOUT)
    }

    /// Records the backend process of a connection that was closed in the middle of a request.
    pub(super) fn abandon(&self, address: &str, backend: BackendId) {
        self.abandoned.lock().push((address.to_owned(), backend));
    }

    /// Terminates the abandoned backend processes at `address`, using a new connection to that
    /// address. This is necessary because no timeout can interrupt a commit that is waiting for a
    /// standby.
    pub(super) async fn terminate_abandoned(&self, client: &Client, address: &str) {
        let backends: Vec<_> = self
            .abandoned
            .lock()
            .extract_if(.., |(host, _)| host == address)
            .map(|(_, backend)| backend)
            .collect();
        if backends.is_empty() {
            return;
        }

        let sql = format!(
            "SELECT wait_event, pg_terminate_backend(pid) FROM pg_stat_activity \
             WHERE (pid, (date_part('epoch', backend_start) * 1e6)::bigint) IN ({})",
            backends.join(",")
        );
        // Ignore errors. Our database user may have changed since those backends started, or may
        // not have permission to terminate them.
        let rows = client.query_typed(&sql, &[]).await.unwrap_or_default();

        if rows
            .iter()
            .any(|row| matches!(row.try_get(0), Ok("SyncRep")))
        {
            self.warn_of_standby(address);
        }
    }

    /// Logs that the server is waiting for a standby. Without this warning, requests would just
    /// seem slow.
    fn warn_of_standby(&self, address: &str) {
        let mut next_warning = self.next_warning.lock();
        if Time::now() < *next_warning {
            return;
        }
        *next_warning = Time::after(WARNING_PERIOD);
        drop(next_warning);

        let advice = "reconnect the standby; if it has been promoted, stop this server instead";
        let text = "PostgreSQL can't commit locks, because it is waiting for a synchronous standby";
        warn!(target: "distlock", address, advice, "{text}");
    }
}
