//! The idle connections, and when a new one is made.

use std::pin::pin;
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use futures_util::future::{Either, select};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};

use super::connection::Connection;
use super::errors::is_refusal;
use super::servers::Servers;
use super::url::Address;
use crate::store::StoreError;
use crate::stores::Result;
use crate::sync::Mutex;

/// It is less than the session's `wait_timeout`.
const MAX_IDLE_TIME: Duration = Duration::from_secs(15);

const MAX_CONNECTING: usize = 8;

/// After a refused login, no other one is tried for this time.
const LOGIN_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Pool {
    pub(super) servers: Servers,
    idle: Mutex<Vec<(Connection, Instant)>>,
    returned: Notify,
    /// It has one permit until the first login has succeeded. So a process that is refused leaves
    /// no second handshake unfinished.
    connecting: Semaphore,
    has_logged_in: Once,
    refusal: Mutex<Option<(StoreError, Instant)>>,
}

impl Pool {
    pub(super) fn new(address: Address) -> Pool {
        Pool {
            servers: Servers::new(address),
            idle: Mutex::default(),
            returned: Notify::new(),
            connecting: Semaphore::new(1),
            has_logged_in: Once::new(),
            refusal: Mutex::default(),
        }
    }

    pub(super) fn address(&self) -> &Address {
        &self.servers.dialer.address
    }

    /// Returns an idle connection. If there is none, this makes one, and takes whichever is free
    /// first.
    pub(super) async fn get(self: &Arc<Self>) -> Result<Connection> {
        let mut connecting = None;
        loop {
            let returned = pin!(self.returned.notified());
            if let Some(idle) = self.take() {
                return Ok(idle);
            }
            // The task goes on without its caller, or a slow server would never be connected to.
            let task = connecting.get_or_insert_with(|| tokio::spawn(self.clone().grow()));
            if let Either::Right((connected, returned)) = select(returned, task).await {
                connecting = None;
                match connected.map_err(|_| {
                    StoreError::permanent("the MySQL driver has panicked while it logged in")
                })? {
                    // The server has no room for a further connection, and a busy one will return.
                    Err(error) if is_refusal(&error) && self.servers.dialer.open.get() > 0 => {
                        let _ = timeout(LOGIN_PAUSE / 10, returned).await;
                    }
                    connected => connected?,
                }
            }
        }
    }

    async fn grow(self: Arc<Self>) -> Result<()> {
        let _turn = self.connecting.acquire().await;
        if !self.idle.lock().is_empty() {
            return Ok(());
        }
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
        self.put(connected?);
        self.has_logged_in
            .call_once(|| self.connecting.add_permits(MAX_CONNECTING - 1));
        Ok(())
    }

    fn take(&self) -> Option<Connection> {
        let mut idle = self.idle.lock();
        idle.retain(|(connection, since)| {
            since.elapsed() < MAX_IDLE_TIME && self.servers.is_chosen(connection)
        });
        idle.pop().map(|(connection, _)| connection)
    }

    pub(super) fn put(&self, connection: Connection) {
        let mut idle = self.idle.lock();
        // The last one is taken first.
        let position = if connection.is_relayed { 0 } else { idle.len() };
        idle.insert(position, (connection, Instant::now()));
        self.returned.notify_waiters();
    }

    /// Drops the idle connections. After one has failed, the others are usually dead, too.
    pub(super) fn clear(&self) {
        self.idle.lock().clear();
    }

    /// Closes all connections, each when it is idle. The caller sets the time limit.
    pub(super) async fn close(&self) {
        while self.servers.dialer.open.get() > 0 {
            self.clear();
            sleep(Duration::from_millis(1)).await;
        }
    }
}
