//! Tracks the health of one server in a Redlock.
//!
//! The server's health determines whether a round sends it a request immediately or defers it, and
//! when a failure is logged. It never changes the size of the quorum.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::runtime::{Handle, Id};
use tracing::{info, warn};

use super::Server;
use crate::base::clock::Time;
use crate::builtin::Result;
use crate::store::StoreError;

use crate::base::sync::Mutex;

/// How long a server with requests in flight may be silent before it is deferred. A deferred server
/// receives a request only if the other servers can't decide the outcome.
const MAX_SILENCE: Duration = Duration::from_millis(50);
/// How long a server must keep failing before a warning is logged. This avoids a warning when the
/// server merely closes an idle connection.
const GRACE: Duration = Duration::from_secs(1);

/// One of the servers.
pub(super) struct Node {
    pub(super) server: Server,
    /// The server's index in the Redlock.
    pub(super) index: usize,
    /// The requests in flight, tracked separately for each runtime. A blocked runtime reads no
    /// replies, and must not make the server look silent to other runtimes.
    pending: Mutex<Vec<Pending>>,
    /// The time at which the server began to fail, in nanoseconds. 0 while it works.
    fails_since: AtomicU64,
    /// Whether the current failure has been logged.
    logged: AtomicBool,
}

/// The requests in flight on one runtime.
struct Pending {
    runtime: Option<Id>,
    /// The number of requests.
    open: usize,
    /// The time of the last reply, or of the first request if there has been none.
    last_reply: Time,
    /// The time by which all of the requests should have finished or timed out. A request can still
    /// be pending after this time only if nothing is polling its future.
    until: Time,
}

impl Node {
    pub(super) fn new(index: usize, server: Server) -> Node {
        Node {
            server,
            index,
            pending: Mutex::default(),
            fails_since: AtomicU64::new(0),
            logged: AtomicBool::new(false),
        }
    }

    /// Returns `true` if the server is connected and responsive. If there is no connection, starts
    /// connecting in the background, so that we notice when the server comes back.
    pub(super) fn is_ready(&self) -> bool {
        if self.server.pool.is_ready() {
            let silent = self.is_silent();
            if silent {
                self.failed(&StoreError::unanswered("the server is not responding"));
            }
            return !silent;
        }

        if let Some(why) = self.server.pool.last_error() {
            self.failed(&why);
        }
        self.server.pool.begin();
        false
    }

    /// Returns `true` if this runtime has requests in flight and has received no reply for
    /// [`MAX_SILENCE`]. The server may be frozen, in which case more requests would only pile up
    /// until they time out.
    fn is_silent(&self) -> bool {
        let pending = self.pending.lock();
        if pending.is_empty() {
            return false;
        }

        let now = Time::now();
        let runtime = runtime();
        let silent = |pending: &Pending| {
            now.saturating_since(pending.last_reply) > MAX_SILENCE && now < pending.until
        };
        pending
            .iter()
            .any(|pending| pending.runtime == runtime && silent(pending))
    }

    /// Counts a request with this timeout as in flight, until the guard is dropped.
    pub(super) fn track(self: &Arc<Self>, timeout: Duration) -> InFlight {
        let now = Time::now();
        let runtime = runtime();
        let until = now.saturating_add(timeout);

        let mut pending = self.pending.lock();
        match pending
            .iter_mut()
            .find(|pending| pending.runtime == runtime)
        {
            Some(pending) => {
                pending.open += 1;
                pending.until = pending.until.max(until);
            }
            None => pending.push(Pending {
                runtime,
                open: 1,
                last_reply: now,
                until,
            }),
        }

        InFlight {
            node: self.clone(),
            runtime,
        }
    }

    /// Records a failure, and logs it once the server has been failing for [`GRACE`].
    pub(super) fn failed(&self, why: &StoreError) {
        let now = Time::now();
        let since = self.fails_since.compare_exchange(
            0,
            now.as_nanos(),
            Ordering::Relaxed,
            Ordering::Relaxed,
        );
        if since.is_err_and(|since| now.saturating_since(Time::from_nanos(since)) >= GRACE) {
            self.log_failure(why);
        }
    }

    /// Logs that the server is failing. The warning isn't repeated until the server has recovered.
    pub(super) fn log_failure(&self, error: &StoreError) {
        if !self.logged.swap(true, Ordering::Relaxed) {
            // Record when the failure began, unless a start time is already recorded.
            let _ = self.fails_since.compare_exchange(
                0,
                Time::now().as_nanos(),
                Ordering::Relaxed,
                Ordering::Relaxed,
            );

            warn!(
                target: "distlock",
                server = self.server.address(),
                %error,
                "a Redlock server is not responding or is rejecting requests; locks now depend on \
                 the remaining servers to reach a quorum"
            );
        }
    }

    /// Records a success, and logs the recovery if the failure was logged.
    pub(super) fn succeeded(&self) {
        if self.fails_since.load(Ordering::Relaxed) != 0 {
            self.fails_since.store(0, Ordering::Relaxed);
            if self.logged.swap(false, Ordering::Relaxed) {
                let server = self.server.address();
                info!(target: "distlock", server, "a Redlock server is responding again");
            }
        }
    }
}

fn runtime() -> Option<Id> {
    Handle::try_current().ok().map(|runtime| runtime.id())
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.server.fmt(f)
    }
}

/// A guard for a request in flight to one server.
pub(super) struct InFlight {
    node: Arc<Node>,
    runtime: Option<Id>,
}

impl InFlight {
    /// Records the outcome of the request in the server's health.
    pub(super) fn finish<T>(&self, answer: &Result<T>) {
        match answer {
            // It isn't the server's fault if a key holds something other than a lock.
            Err(error) if !error.is_foreign() => {
                self.node.failed(error);
                if error.is_unanswered() {
                    return;
                }
            }
            _ => self.node.succeeded(),
        }

        if let Some(pending) = self
            .node
            .pending
            .lock()
            .iter_mut()
            .find(|pending| pending.runtime == self.runtime)
        {
            pending.last_reply = Time::now();
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut pending = self.node.pending.lock();
        if let Some(own) = pending
            .iter_mut()
            .find(|pending| pending.runtime == self.runtime)
        {
            own.open = own.open.saturating_sub(1);
        }
        pending.retain(|pending| pending.open > 0);
    }
}
