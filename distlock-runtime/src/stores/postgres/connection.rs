//! Connections to a server. If there are several hosts, the one that takes writes is used.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Poll, ready};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::OnceCell;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_postgres::config::{SslMode, SslNegotiation};
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::types::ToSql;
use tokio_postgres::{AsyncMessage, Client, Config, Error, Row, Statement};

use super::backend_pid;
use super::errors::{explain, explain_connect};
use super::queries::{COUNT, Query};
use super::target::{Host, Target};
use crate::store::StoreError;
use crate::stores::Credentials;
use crate::stores::wakeups::Wakeups;

/// How long to wait for a host before the next one is tried, too.
const HEAD_START: Duration = Duration::from_millis(250);

/// How long the next request waits for the answer to the one before. After that, it takes another connection.
const LONGEST_SETTLING: Duration = Duration::from_millis(300);

/// A connection, which a task of its runtime drives.
pub(super) struct Connection {
    client: Arc<Client>,
    address: String,
    driver: AbortHandle,
    /// What was prepared over this connection. Nothing if a pooler may stand between, which gives each request to another connection.
    prepared: Option<[OnceCell<Statement>; COUNT]>,
    /// Whether there is a request without an answer.
    is_busy: AtomicBool,
    /// See [`Target::timeouts`].
    timeouts: Arc<AtomicU64>,
    /// Their count at the last answer or ping over this connection.
    survived: AtomicU64,
    /// Ends with whether the ping was answered.
    ping: Mutex<Option<JoinHandle<bool>>>,
}

impl Target {
    /// Opens a connection. It wakes those callers that a notification names.
    pub(super) async fn connect(&self, wakeups: &Arc<Wakeups>) -> Result<Connection, StoreError> {
        let (begin, mut config) = (Instant::now(), self.config.clone());
        if let Some(Credentials { user, password }) = self.credentials.fetch(self.connect_timeout).await? {
            user.map(|user| config.user(user));
            config.password(password);
        }
        let attempts = in_turn(self.hosts.iter().collect(), |host| self.connect_to(&config, host, wakeups));
        let late = || {
            let (address, time) = (self.address(), self.connect_timeout);
            StoreError::transient(format!("{address} could not be connected to within {time:?}"))
        };
        timeout_at(begin + self.connect_timeout, attempts).await.unwrap_or_else(|_| Err(late()))
    }

    async fn connect_to(&self, config: &Config, host: &Host, wakeups: &Arc<Wakeups>) -> Result<Connection, StoreError> {
        let failed = |error| StoreError::transient(format!("{} could not be connected to ({error})", host.label));
        #[cfg(unix)]
        if host.address.starts_with('/') {
            let stream = tokio::net::UnixStream::connect(format!("{}/.s.PGSQL.{}", host.address, host.port))
                .await
                .map_err(failed)?;
            // As for libpq, `sslmode` doesn't apply to a Unix socket.
            let mut config = config.clone();
            config.ssl_mode(SslMode::Disable).ssl_negotiation(SslNegotiation::Postgres);
            return self.log_in(stream, &config, host, wakeups).await;
        }
        let resolved: Vec<SocketAddr> =
            lookup_host((host.address.as_str(), host.port)).await.map_err(failed)?.collect();
        in_turn(resolved, async |resolved| {
            let stream = TcpStream::connect(resolved).await.map_err(failed)?;
            let _ = stream.set_nodelay(true);
            let keepalive = TcpKeepalive::new().with_time(Duration::from_secs(15));
            let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive.with_interval(Duration::from_secs(5)));
            self.log_in(stream, config, host, wakeups).await
        })
        .await
    }

    async fn log_in<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        &self,
        stream: S,
        config: &Config,
        host: &Host,
        wakeups: &Arc<Wakeups>,
    ) -> Result<Connection, StoreError> {
        let address = host.label.as_str();
        // The files were usable at the start, so they are being rotated.
        let mut tls = self.tls.connector().map_err(|error| StoreError::transient(error.to_string()))?;
        let tls = MakeTlsConnect::<S>::make_tls_connect(&mut tls, &host.name)
            .map_err(|error| StoreError::permanent(format!("{address}: {error}")))?;
        let (client, mut connection) =
            config.connect_raw(stream, tls).await.map_err(|error| explain_connect(error, address))?;
        let notified = wakeups.clone();
        let driver = tokio::spawn(poll_fn(move |cx| {
            while let Some(Ok(message)) = ready!(connection.poll_message(cx)) {
                if let AsyncMessage::Notification(notification) = message {
                    notified.wake(notification.payload());
                }
            }
            Poll::Ready(())
        }));
        let mut connection = Connection {
            client: Arc::new(client),
            ping: Mutex::default(),
            address: address.to_owned(),
            driver: driver.abort_handle(),
            prepared: None,
            is_busy: AtomicBool::new(false),
            timeouts: self.timeouts.clone(),
            survived: self.timeouts.load(Ordering::Relaxed).into(),
        };
        if connection.check_server().await? {
            connection.prepared = Some(Default::default());
        } else {
            wakeups.never_come();
        }
        Ok(connection)
    }
}

/// Tries all in turn. Each has a head start before the next. The first that succeeds counts, or else all errors.
async fn in_turn<I, T, F: Future<Output = Result<T, StoreError>>>(
    items: Vec<I>,
    attempt: impl Fn(I) -> F,
) -> Result<T, StoreError> {
    let attempt = &attempt;
    let attempts = (0..).zip(items).map(|(place, item)| {
        Box::pin(async move {
            sleep(HEAD_START * place).await;
            attempt(item).await
        })
    });
    let (mut attempts, mut errors): (FuturesUnordered<_>, Vec<StoreError>) = (attempts.collect(), Vec::new());
    while let Some(outcome) = attempts.next().await {
        match outcome {
            Ok(first) => return Ok(first),
            Err(error) => errors.push(error),
        }
    }
    if errors.len() < 2 {
        return Err(errors.pop().unwrap_or_else(|| StoreError::transient("the name of the host has no address")));
    }
    let mut texts: Vec<_> = errors.iter().map(ToString::to_string).collect();
    texts.dedup();
    let text = texts.join("; ");
    Err(if errors.iter().all(StoreError::is_transient) {
        StoreError::transient(text)
    } else {
        StoreError::permanent(text)
    })
}

impl Connection {
    /// Makes sure that the server can keep locks. Returns whether we talk to the server itself, and not to a pooler.
    async fn check_server(&self) -> Result<bool, StoreError> {
        const LOOK: &str = "SELECT pg_backend_pid(), current_setting('transaction_read_only')::bool, \
                            current_setting('default_transaction_isolation'), current_setting('server_encoding')";
        let address = &self.address;
        let explained = |error| explain(error, address).nothing_done();
        let row = self.client.query_typed_one(LOOK, &[]).await.map_err(explained)?;
        let is_direct = backend_pid::at_login(&self.client) == Some(row.get(0));
        if row.get(1) {
            return Err(StoreError::transient(format!("{address} is a standby or read-only, so it takes no writes")));
        }
        if row.get::<_, &str>(3) != "UTF8" {
            return Err(StoreError::permanent(format!("the database at {address} doesn't have the encoding UTF8")));
        }
        if is_direct {
            self.client
                .batch_execute("SET default_transaction_isolation = 'read committed'")
                .await
                .map_err(explained)?;
            return Ok(true);
        }
        match row.get(2) {
            "read committed" => Ok(false),
            isolation => Err(StoreError::permanent(format!(
                "{address} has the `default_transaction_isolation` {isolation}, and distlock needs `read committed`; set it for \
                 our user by `ALTER ROLE .. SET`"
            ))),
        }
    }

    /// Whether this is a connection to the server itself, and to no pooler.
    pub(super) fn is_direct(&self) -> bool {
        self.prepared.is_some()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Starts a ping if another connection has timed out since this one's last answer.
    pub(super) fn ping_if_suspect(&self) {
        let timeouts = self.timeouts.load(Ordering::Relaxed);
        if self.survived.swap(timeouts, Ordering::Relaxed) != timeouts {
            let client = self.client.clone();
            let ping = async move { matches!(timeout(LONGEST_SETTLING, client.batch_execute("")).await, Ok(Ok(()))) };
            *self.ping.lock().unwrap_or_else(PoisonError::into_inner) = Some(tokio::spawn(ping));
        }
    }

    /// Waits for the answer to a request that nobody waits for any more. Returns whether the connection can be used again.
    pub(super) async fn is_reusable(&self) -> bool {
        let ping = self.ping.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(ping) = ping
            && !ping.await.unwrap_or(false)
        {
            return false;
        }
        // The server carries out the requests of a connection in their order.
        let has_answered = !self.is_busy.load(Ordering::Relaxed) || self.run("", LONGEST_SETTLING).await.is_ok();
        has_answered && !self.client.is_closed()
    }

    /// Sends a request, and waits for the answer.
    pub(super) async fn ask(
        &self,
        query: &Query,
        values: &[&(dyn ToSql + Sync)],
        time: Duration,
    ) -> Result<Vec<Row>, StoreError> {
        let rows = async {
            let Some(statement) = self.prepared.as_ref().and_then(|prepared| prepared.get(query.number?)) else {
                let typed: Vec<_> = values.iter().copied().zip(query.types.iter().cloned()).collect();
                return self.client.query_typed(&query.text, &typed).await;
            };
            let prepare = || self.client.prepare_typed(&query.text, query.types);
            self.client.query(statement.get_or_try_init(prepare).await?, values).await
        };
        self.answer(rows, time).await
    }

    /// Runs SQL without parameters.
    pub(super) async fn run(&self, sql: &str, time: Duration) -> Result<(), StoreError> {
        self.answer(self.client.batch_execute(sql), time).await
    }

    async fn answer<T>(
        &self,
        request: impl Future<Output = Result<T, Error>>,
        time: Duration,
    ) -> Result<T, StoreError> {
        self.is_busy.store(true, Ordering::Relaxed);
        let late = |_| {
            self.timeouts.fetch_add(1, Ordering::Relaxed);
            StoreError::unanswered(format!("{} did not answer within {time:?}", self.address))
        };
        let answer = timeout(time, request).await.map_err(late)?;
        self.survived.store(self.timeouts.load(Ordering::Relaxed), Ordering::Relaxed);
        self.is_busy.store(false, Ordering::Relaxed);
        answer.map_err(|error| self.close_after(error))
    }

    /// Explains an error. It may be about this connection, or have left a transaction open, so a new one is the safe choice.
    fn close_after(&self, error: Error) -> StoreError {
        // These are about one statement. A full server might not give the connection back.
        if !matches!(
            error.code(),
            Some(&(SqlState::QUERY_CANCELED | SqlState::LOCK_NOT_AVAILABLE | SqlState::UNDEFINED_TABLE))
        ) {
            self.driver.abort();
            self.is_busy.store(true, Ordering::Relaxed);
        }
        explain(error, &self.address)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}
