//! A single connection that is shared by all callers and runtimes, and replaced when it breaks.
//!
//! A [`Link`] holds the latest connection attempt, and through it the current [`Connection`]. One
//! of the store's own threads makes the attempt and drives the connection, so a caller that is
//! blocked or cancelled can't stall either of them.
//!
//! # Life of a connection
//!
//! 1. [`Link::get`] starts a [`ConnectAttempt`] if no connection is open and no attempt is in
//!    progress. Concurrent callers wait for the same attempt and share its outcome. There is no
//!    backoff at this level: after a failure, the next `get` starts another attempt.
//! 2. *Open.* Callers await their requests through [`Connection::within`], which applies a timeout
//!    and tracks whether the server is replying at all.
//! 3. *Retired.* The connection has been silent for too long, the store has seen an error that
//!    suggests trying another server, or the host name now points elsewhere. New requests use a new
//!    connection. Requests in flight continue, because they may have longer timeouts.
//! 4. *Closed.* The connection has drained or broken, or the store has closed it. Requests that are
//!    still in flight fail immediately.
//!
//! # Invariants
//!
//! - At most one attempt is in progress, and at most one connection is open.
//! - The phase only moves forward.
//! - A timeout alone doesn't retire a connection. See the `silence` module for the rules.

use std::future::pending;
use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, select};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{sleep, timeout};

use super::names::NameWatch;
use super::reconnect::{ConnectState, Reconnect, Usable};
use super::silence::{MIN_SILENCE, Silence, Tolerance};
use crate::base::gauge::Gauge;
use crate::base::sync::Mutex;
use crate::builtin::Result;
use crate::store::StoreError;

/// How long requests may keep running after their connection is retired.
const MAX_DRAIN: Duration = Duration::from_secs(60);

/// The interval at which a retired connection checks for requests in flight.
const DRAIN_CHECK: Duration = Duration::from_millis(250);

/// A connection to one of a store's servers, opened on demand. `C` is the protocol's client.
pub(crate) struct Link<C> {
    /// The store and all its servers, for messages.
    name: String,
    /// Starts a connection attempt on one of the store's threads.
    begin: Box<dyn Fn(ConnectAttempt<C>) + Send + Sync>,
    /// The latest attempt, with its connection if it has succeeded.
    attempt: Mutex<Reconnect<Connection<C>>>,
}

/// The sending side of a connection attempt. Finish it with [`fail`](Self::fail) or
/// [`serve`](Self::serve). If it is dropped instead, the waiting callers receive an error.
pub(crate) struct ConnectAttempt<C>(watch::Sender<ConnectState<Connection<C>>>);

/// Wraps a client, and tracks the health of its connection. Dereferences to the client.
pub(crate) struct Connection<C> {
    inner: C,
    /// The server, for messages. For example `etcd at host:2379`.
    pub(crate) name: String,
    silence: Silence,
    tolerance: Tolerance,
    phase: watch::Sender<ConnectionPhase>,
    /// Counts the requests in flight.
    requests: Gauge,
    /// Counts the requests that have pinned the connection. While it is pinned, `timed_out` doesn't
    /// retire it, so another request's short timeout can't interrupt these requests.
    pub(crate) pins: Gauge,
}

/// The phases of a connection's life, in order. See the module documentation.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum ConnectionPhase {
    #[default]
    Open,
    Retired,
    Closed,
}

impl<C> Link<C> {
    /// Creates a link without connecting. `begin` must start an attempt, and return without waiting
    /// for it.
    pub(crate) fn new(
        name: String,
        begin: impl Fn(ConnectAttempt<C>) + Send + Sync + 'static,
    ) -> Link<C> {
        Link {
            name,
            begin: Box::new(begin),
            attempt: Mutex::new(Reconnect::new()),
        }
    }

    /// Returns the open connection. If there is none, starts a connection attempt or joins the one
    /// in progress. The attempt continues even if this future is dropped.
    ///
    /// # Errors
    ///
    /// Returns the attempt's error. The caller's own request hasn't been sent.
    pub(crate) async fn get(&self) -> Result<Arc<Connection<C>>> {
        let (mut attempt, sender) = self.attempt.lock().join();
        if let Some(sender) = sender {
            (self.begin)(ConnectAttempt(sender));
        }

        match attempt.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(Ok(connection))) => Ok(connection.clone()),
            Ok(Some(Err(error))) => Err(error.clone()),
            _ => Err(StoreError::transient(
                "the store's background thread has stopped or could not be started",
            )),
        }
    }

    /// Like [`get`](Self::get), with a timeout.
    pub(crate) async fn get_within(&self, time: Duration) -> Result<Arc<Connection<C>>> {
        let late = |_| {
            Err(StoreError::transient(format!(
                "failed to connect to {} within {time:?}",
                self.name
            )))
        };
        timeout(time, self.get()).await.unwrap_or_else(late)
    }

    /// Retires the open connection if it has been silent for `time`, regardless of its `pins`.
    /// Called when a renewal, or a ping sent on behalf of a renewal, times out.
    pub(crate) fn retire_if_silent_for(&self, time: Duration) {
        let connection = self.attempt.lock().connection();
        // Require only half of `MIN_SILENCE` here. By the time a ping is sent, the renewal that
        // triggered it has already waited for the other half.
        if let Some(connection) = connection
            && connection.silence.record_timeout(time) >= time.max(MIN_SILENCE / 2)
        {
            connection.retire();
        }
    }
}

impl<C> ConnectAttempt<C> {
    /// Fails all callers that wait for this attempt.
    pub(crate) fn fail(self, error: StoreError) {
        self.0.send_replace(Some(Err(error.nothing_done())));
    }

    /// Hands `connection` to the waiting callers, and polls `driver` until the connection is
    /// closed. `driver` must complete when the connection breaks.
    pub(crate) async fn serve(self, connection: Arc<Connection<C>>, driver: impl Future) {
        self.0.send_replace(Some(Ok(connection.clone())));

        // Let the requests in flight finish once the connection is retired or the `Link` no longer
        // needs it. `self.0.closed()` completes when the `Link` is dropped or starts another
        // connection attempt.
        let unused = async {
            select(pin!(self.0.closed()), pin!(connection.retired())).await;
            let _ = timeout(MAX_DRAIN, connection.drained(DRAIN_CHECK)).await;
        };
        select(
            select(pin!(driver), pin!(connection.closed())),
            pin!(unused),
        )
        .await;

        connection.close();
    }
}

impl<C> Deref for Connection<C> {
    type Target = C;

    fn deref(&self) -> &C {
        &self.inner
    }
}

impl<C> Usable for Connection<C> {
    fn is_usable(&self) -> bool {
        *self.phase.borrow() == ConnectionPhase::Open
    }
}

impl<C> Connection<C> {
    pub(crate) fn new(inner: C, name: String, tolerance: Tolerance) -> Arc<Connection<C>> {
        Arc::new(Connection {
            inner,
            name,
            silence: Silence::new(),
            tolerance,
            phase: watch::Sender::default(),
            requests: Gauge::default(),
            pins: Gauge::default(),
        })
    }

    /// Awaits `request` for at most `time`. Fails early if the connection is closed.
    pub(crate) async fn within<T>(
        &self,
        time: Duration,
        request: impl Future<Output = T>,
    ) -> Result<T> {
        let _counted = self.requests.count();

        match timeout(time, select(pin!(request), pin!(self.closed()))).await {
            Ok(Either::Left((answer, _))) => {
                self.silence.end();
                Ok(answer)
            }
            // Poll the request once more. The store's thread may have delivered the reply and
            // closed the connection after we polled `request`, but before we polled `closed`.
            Ok(Either::Right(((), request))) => request.now_or_never().ok_or_else(|| {
                StoreError::interrupted(format!("the connection to {} was closed", self.name))
            }),
            Err(_) => Err(self.timed_out(time)),
        }
    }

    /// Records that a request timed out after `time`, and returns the error to report. Also retires
    /// the connection if it has been silent for too long and isn't pinned.
    pub(crate) fn timed_out(&self, time: Duration) -> StoreError {
        self.silence.record_timeout(time);
        if self.silence.is_too_long(self.tolerance, time) && self.pins.get() == 0 {
            self.retire();
        }
        StoreError::unanswered(format!("{} did not answer within {time:?}", self.name))
    }

    /// Makes new requests use a new connection, and lets those in flight finish.
    pub(crate) fn retire(&self) {
        self.phase
            .send_modify(|phase| *phase = ConnectionPhase::Retired.max(*phase));
    }

    /// Retires the connection once its host name points to another server. Never returns.
    pub(crate) async fn retire_when_moved(&self, peer: &NameWatch) {
        peer.moved().await;
        self.retire();
        pending::<()>().await;
    }

    /// Closes the connection, and fails the requests in flight.
    pub(crate) fn close(&self) {
        self.phase.send_replace(ConnectionPhase::Closed);
    }

    /// Waits until the connection is retired or closed.
    pub(crate) async fn retired(&self) {
        // The wait can't fail, because `self` owns the sender.
        let _ = self
            .phase
            .subscribe()
            .wait_for(|phase| *phase >= ConnectionPhase::Retired)
            .await;
    }

    /// Waits until the connection is closed.
    pub(crate) async fn closed(&self) {
        // The wait can't fail, because `self` owns the sender.
        let _ = self
            .phase
            .subscribe()
            .wait_for(|phase| *phase == ConnectionPhase::Closed)
            .await;
    }

    /// Waits until no requests are in flight, checking once every `interval`.
    pub(crate) async fn drained(&self, interval: Duration) {
        loop {
            // Sleep before checking, because a caller may have just obtained the connection and not
            // yet sent its request.
            sleep(interval).await;
            if self.requests.get() == 0 {
                return;
            }
        }
    }
}

/// A guard that aborts a task when it is dropped.
pub(crate) struct Task(AbortHandle);

impl Task {
    pub(crate) fn of<T>(task: &JoinHandle<T>) -> Task {
        Task(task.abort_handle())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn closing_fails_only_unanswered_requests() {
        let tolerance = Tolerance {
            command_timeout: MAX_DRAIN,
            handshake: Duration::ZERO,
        };
        let connection = Connection::new((), "a server".to_owned(), tolerance);
        let answered_while_closing = async {
            connection.close();
            tokio::task::yield_now().await;
            "answer"
        };
        assert_eq!(
            connection
                .within(MAX_DRAIN, answered_while_closing)
                .await
                .unwrap(),
            "answer"
        );
        let error = connection
            .within(MAX_DRAIN, pending::<()>())
            .await
            .unwrap_err();
        assert!(error.to_string().contains("was closed"), "{error}");
    }
}
