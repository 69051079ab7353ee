//! The connection pool: a LIFO stack of idle connections, and the rules for opening new ones.
//!
//! A caller takes a connection and returns it only if the request succeeds. Together, the batchers
//! have at most [`MAX_CONNECTIONS`] batches in flight, so no batcher has to wait for another
//! batcher's connection.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Once, Weak};
use std::time::{Duration, Instant};

use futures_util::future::{Either, select};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};

use super::connection::Connection;
use super::errors::is_refusal;
use super::servers::Servers;
use super::url::Address;
use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::base::task;
use crate::builtin::Result;
use crate::store::StoreError;

/// The idle time after which a connection is discarded. It is less than the session's
/// `wait_timeout`.
const MAX_IDLE_TIME: Duration = Duration::from_secs(15);

/// How often to close old idle connections, and to check whether it is time to probe the other
/// hosts.
const MAINTENANCE: Duration = Duration::from_secs(2);

/// How often to check whether a host other than the one in use is writable.
pub(super) const PROBE_PERIOD: Duration = Duration::from_secs(30);

/// The limit on the pool's connections.
const MAX_CONNECTIONS: usize = 12;

/// The limit on concurrent logins.
const MAX_CONNECTING: usize = 8;

/// The backoff after a refused login.
const LOGIN_PAUSE: Duration = Duration::from_secs(1);

/// The query that tests a new connection when a batch's reply is overdue. It reads our table, so
/// that if the batch is only waiting for a table lock, the test has to wait too.
const TRIAL_READ: &str = "SELECT 1 FROM distlock_records LIMIT 1";

pub(super) struct Pool {
    pub(super) servers: Servers,
    /// The idle connections, each with the time it was returned.
    idle: Mutex<Vec<(Connection, Instant)>>,
    /// Notified when a connection becomes idle.
    returned: Notify,
    /// One permit for each connection that is open, or is being opened.
    capacity: Arc<Semaphore>,
    /// One permit for each batch that may be in flight on an unreserved connection. When a batcher
    /// is created, it removes the permits for its reserved connections from this semaphore.
    pub(super) spare: Arc<Semaphore>,
    /// Limits concurrent logins. There is only one permit until the first login succeeds.
    /// Otherwise, a process that gives up after a rejected login could leave a second login's
    /// handshake unfinished.
    connecting: Semaphore,
    has_logged_in: Once,
    /// The number of connections that the pool has opened.
    logins: AtomicU64,
    /// Set at shutdown, and cleared by the next request. Probes are paused while this flag is set,
    /// because they would open new connections.
    is_closed: AtomicBool,
    /// The error and time of the last rejected login. For the next `LOGIN_PAUSE`, we return this
    /// error instead of trying to log in again.
    refusal: Mutex<Option<(StoreError, Instant)>>,
    /// When the last successful call to `try_new_connection` began. The mutex is held during each
    /// call, so that only one runs at a time.
    last_trial: Arc<tokio::sync::Mutex<Option<Time>>>,
}

impl Pool {
    pub(super) fn new(address: Address) -> Pool {
        Pool {
            servers: Servers::new(address),
            idle: Mutex::default(),
            returned: Notify::new(),
            capacity: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
            spare: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
            connecting: Semaphore::new(1),
            has_logged_in: Once::new(),
            logins: AtomicU64::new(0),
            is_closed: AtomicBool::new(false),
            refusal: Mutex::default(),
            last_trial: Arc::default(),
        }
    }

    pub(super) fn address(&self) -> &Address {
        &self.servers.dialer.address
    }

    pub(super) fn logins(&self) -> u64 {
        self.logins.load(Ordering::Relaxed)
    }

    /// Takes an idle connection. If there is none, starts to open one, and takes whichever
    /// connection is available first.
    pub(super) async fn get(self: &Arc<Self>) -> Result<Connection> {
        self.is_closed.store(false, Ordering::Relaxed);

        let mut connecting = None;
        loop {
            // Register for the notification before checking, so that we don't miss a connection
            // that is returned in between.
            let returned = pin!(self.returned.notified());
            if let Some(idle) = self.take() {
                return Ok(idle);
            }

            // Connect in a task that keeps running if the caller is cancelled. Otherwise, we could
            // never connect to a server whose login takes longer than the caller's timeout.
            let task = connecting.get_or_insert_with(|| tokio::spawn(self.clone().grow()));
            if let Either::Right((connected, returned)) = select(returned, task).await {
                connecting = None;
                match connected.map_err(|_| {
                    StoreError::permanent("the MySQL driver panicked while logging in")
                })? {
                    // The server won't accept another connection, so wait for one of ours to be
                    // returned.
                    Err(error) if is_refusal(&error) && self.servers.dialer.open.get() > 0 => {
                        let _ = timeout(LOGIN_PAUSE / 10, returned).await;
                    }
                    connected => connected?,
                }
            }
        }
    }

    /// Opens a connection, and adds it to the idle ones.
    async fn grow(self: Arc<Self>) -> Result<()> {
        let _turn = self.connecting.acquire().await;

        // A connection may have become idle while this task waited for its permit.
        if !self.idle.lock().is_empty() {
            return Ok(());
        }

        let Ok(permit) = self.capacity.clone().try_acquire_owned() else {
            // The pool can be full here only while a login for an earlier caller is in progress.
            // Our caller will use that connection, or try again if the login fails.
            sleep(LOGIN_PAUSE / 100).await;
            return Ok(());
        };

        let mut connection = self.log_in().await?;
        connection.permit = Some(permit);
        self.put(connection);

        self.has_logged_in.call_once(|| {
            self.connecting.add_permits(MAX_CONNECTING - 1);
            task::spawn(Pool::maintain(Arc::downgrade(&self)));
        });
        Ok(())
    }

    /// Opens a connection. If the server rejected a login within the last `LOGIN_PAUSE`, returns
    /// that error instead.
    async fn log_in(&self) -> Result<Connection> {
        if let Some((error, time)) = &*self.refusal.lock()
            && time.elapsed() < LOGIN_PAUSE
        {
            return Err(error.clone());
        }

        let connected = self.servers.connect().await;
        if let Err(error) = &connected
            && is_refusal(error)
        {
            *self.refusal.lock() = Some((error.clone(), Instant::now()));
        }
        if connected.is_ok() {
            self.logins.fetch_add(1, Ordering::Relaxed);
        }
        connected
    }

    /// Waits until a read succeeds on a connection that was opened after `since`. Concurrent
    /// callers share one test connection.
    pub(super) async fn until_new_connection_works(self: &Arc<Self>, since: Time) {
        loop {
            let mut last_trial = self.last_trial.clone().lock_owned().await;
            if last_trial.is_some_and(|began| began > since) {
                return;
            }

            // Run the trial in a task, so that the login finishes even if this caller is cancelled.
            // The server blocks a host after too many aborted handshakes.
            let pool = self.clone();
            let trial = task::spawn_with_output(&Handle::current(), async move {
                let began = Time::now();
                if pool.try_new_connection().await {
                    *last_trial = Some(began);
                } else {
                    sleep(LOGIN_PAUSE).await;
                }
            });

            // The task normally sleeps after a failure, but not if the driver panicked. In that
            // case, sleep here before retrying.
            if trial.await.is_err() {
                sleep(LOGIN_PAUSE).await;
            }
        }
    }

    /// Returns whether a new connection can complete a read. The connection is opened without a
    /// permit, because unresponsive connections may be holding all the permits.
    async fn try_new_connection(&self) -> bool {
        let Ok(mut connection) = self.log_in().await else {
            return false;
        };

        let time = self.address().target.connect_timeout;
        let read = timeout(time, connection.query(TRIAL_READ.to_owned())).await;
        let works = matches!(read, Ok(Ok(_)));

        if works && let Ok(permit) = self.capacity.clone().try_acquire_owned() {
            connection.permit = Some(permit);
            self.put(connection);
        }
        works
    }

    /// Pops an idle connection that is still usable.
    fn take(&self) -> Option<Connection> {
        let mut idle = self.idle.lock();
        self.prune(&mut idle);
        idle.pop().map(|(connection, _)| connection)
    }

    /// Closes the idle connections that are too old or aren't connected to the chosen server.
    fn prune(&self, idle: &mut Vec<(Connection, Instant)>) {
        idle.retain(|(connection, since)| {
            since.elapsed() < MAX_IDLE_TIME && self.servers.is_chosen(connection)
        });
    }

    /// Closes idle connections before the server aborts them, and probes the other hosts. With
    /// only one server, a probe sends nothing. Returns once the pool is dropped.
    async fn maintain(pool: Weak<Pool>) {
        loop {
            sleep(MAINTENANCE).await;
            let Some(pool) = pool.upgrade() else { return };

            pool.prune(&mut pool.idle.lock());
            if !pool.is_closed.load(Ordering::Relaxed) {
                // Probe in a separate task, so that an unresponsive host can't delay the next
                // pruning.
                task::spawn(async move { pool.servers.probe(PROBE_PERIOD).await });
            }
        }
    }

    /// Adds an idle connection, and wakes the callers that wait for one.
    pub(super) fn put(&self, connection: Connection) {
        let mut idle = self.idle.lock();
        // A connection that goes through the loopback relay is slower, so put it at the bottom of
        // the stack, where it is reused last.
        let position = if connection.is_relayed { 0 } else { idle.len() };
        idle.insert(position, (connection, Instant::now()));
        self.returned.notify_waiters();
    }

    /// Drops all idle connections. When one connection fails, the rest are usually dead too.
    pub(super) fn clear(&self) {
        self.idle.lock().clear();
    }

    /// Drops the connections that have been idle since `sent`, which is when an unanswered batch
    /// was sent.
    pub(super) fn clear_idle_since(&self, sent: Time) {
        let silence = sent.age();
        self.idle
            .lock()
            .retain(|(_, since)| since.elapsed() < silence);
    }

    /// Closes each connection as it becomes idle, until none is left. The caller sets the timeout.
    pub(super) async fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        while self.servers.dialer.open.get() > 0 {
            self.clear();
            sleep(Duration::from_millis(1)).await;
        }
    }
}
