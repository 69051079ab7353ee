//! One connection for all runtimes, which is replaced when it breaks. A thread of the store drives
//! it, so no caller can block it.

use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, select};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{sleep, timeout};

use super::reconnect::{Progress, Reconnect, Usable};
use crate::clock::Time;
use crate::gauge::Gauge;
use crate::store::StoreError;
use crate::stores::Result;
use crate::sync::Mutex;

/// A shorter silence says nothing about a connection.
const MIN_SILENCE: Duration = Duration::from_millis(250);

/// How long the requests on a retired connection may go on.
const MAX_DRAIN: Duration = Duration::from_secs(60);

/// How often a retired connection looks whether it still has requests.
const DRAIN_CHECK: Duration = Duration::from_millis(250);

pub(crate) struct Link<C> {
    /// That of all servers, for messages.
    name: String,
    begin: Box<dyn Fn(ConnectAttempt<C>) + Send + Sync>,
    attempt: Mutex<Reconnect<Connection<C>>>,
}

/// An attempt to connect, which callers wait for.
pub(crate) struct ConnectAttempt<C>(watch::Sender<Progress<Connection<C>>>);

/// Dereferences to its client.
pub(crate) struct Connection<C> {
    inner: C,
    /// Such as `etcd at host:2379`.
    pub(crate) name: String,
    /// When the first request after the last answer was sent.
    silent_since: AtomicU64,
    phase: watch::Sender<Phase>,
    requests: Gauge,
    /// While this counts something, a silence doesn't retire the connection.
    pub(crate) pins: Gauge,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    #[default]
    Open,
    Retired,
    Closed,
}

impl<C> Link<C> {
    /// `begin` starts an attempt to connect.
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

    /// Returns the connection. If there is neither one nor an attempt, this starts an attempt,
    /// which goes on without this future.
    ///
    /// # Errors
    ///
    /// If it fails, nothing was sent.
    pub(crate) async fn get(&self) -> Result<Arc<Connection<C>>> {
        let (mut attempt, sender) = self.attempt.lock().join();
        if let Some(sender) = sender {
            (self.begin)(ConnectAttempt(sender));
        }
        match attempt.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(Ok(connection))) => Ok(connection.clone()),
            Ok(Some(Err(error))) => Err(error.clone()),
            _ => Err(StoreError::transient(
                "the store's thread has ended, or could not be started",
            )),
        }
    }

    /// The same within a timeout.
    pub(crate) async fn get_within(&self, time: Duration) -> Result<Arc<Connection<C>>> {
        let late = |_| {
            Err(StoreError::transient(format!(
                "{} could not be connected to within {time:?}",
                self.name
            )))
        };
        timeout(time, self.get()).await.unwrap_or_else(late)
    }
}

impl<C> ConnectAttempt<C> {
    pub(crate) fn fail(self, error: StoreError) {
        self.0.send_replace(Some(Err(error.nothing_done())));
    }

    /// Offers a connection until `driver` ends, somebody closes it, or nobody uses it any more.
    pub(crate) async fn serve(self, connection: Arc<Connection<C>>, driver: impl Future) {
        self.0.send_replace(Some(Ok(connection.clone())));
        let unused = async {
            select(pin!(self.0.closed()), pin!(connection.retired())).await;
            let _ = timeout(MAX_DRAIN, connection.drained()).await;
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
        *self.phase.borrow() == Phase::Open
    }
}

impl<C> Connection<C> {
    pub(crate) fn new(inner: C, name: String) -> Arc<Connection<C>> {
        Arc::new(Connection {
            inner,
            name,
            silent_since: u64::MAX.into(),
            phase: watch::Sender::default(),
            requests: Gauge::default(),
            pins: Gauge::default(),
        })
    }

    /// Awaits a request. If nothing at all is answered for that long, the connection is retired,
    /// and the next one goes to another server. Other requests go on, because they may have more
    /// time.
    pub(crate) async fn within<T>(
        &self,
        time: Duration,
        request: impl Future<Output = T>,
    ) -> Result<T> {
        let _counted = self.requests.count();
        self.silent_since
            .fetch_min(Time::now().as_nanos(), Ordering::Relaxed);
        match timeout(time, select(pin!(request), pin!(self.closed()))).await {
            Ok(Either::Left((answer, _))) => {
                self.silent_since.store(u64::MAX, Ordering::Relaxed);
                Ok(answer)
            }
            // The store's thread may have delivered the answer and closed the connection since the
            // request was polled.
            Ok(Either::Right(((), request))) => request.now_or_never().ok_or_else(|| {
                StoreError::interrupted(format!("the connection to {} was closed", self.name))
            }),
            Err(_) => {
                if self.is_silent_for(time) && self.pins.get() == 0 {
                    self.retire();
                }
                Err(StoreError::unanswered(format!(
                    "{} did not answer within {time:?}",
                    self.name
                )))
            }
        }
    }

    pub(crate) fn is_silent_for(&self, time: Duration) -> bool {
        Time::from_nanos(self.silent_since.load(Ordering::Relaxed)).age() >= time.max(MIN_SILENCE)
    }

    /// Has further requests use a new connection, and lets those in flight end.
    pub(crate) fn retire(&self) {
        self.phase
            .send_modify(|phase| *phase = Phase::Retired.max(*phase));
    }

    pub(crate) fn close(&self) {
        self.phase.send_replace(Phase::Closed);
    }

    pub(crate) async fn retired(&self) {
        let _ = self
            .phase
            .subscribe()
            .wait_for(|phase| *phase >= Phase::Retired)
            .await;
    }

    pub(crate) async fn closed(&self) {
        let _ = self
            .phase
            .subscribe()
            .wait_for(|phase| *phase == Phase::Closed)
            .await;
    }

    /// The first pause is for a caller that has just got the connection, and hasn't sent its
    /// request yet.
    async fn drained(&self) {
        loop {
            sleep(DRAIN_CHECK).await;
            if self.requests.get() == 0 {
                return;
            }
        }
    }
}

/// A task that ends when this is dropped.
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
    use std::future::pending;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_close_fails_only_unanswered_requests() {
        let connection = Connection::new((), "a server".to_owned());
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
