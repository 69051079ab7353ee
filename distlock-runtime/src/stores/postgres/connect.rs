//! Opens connections. If there are several hosts, the one that takes writes is used.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::sleep;
use tokio_postgres::config::{SslMode, SslNegotiation};
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{AsyncMessage, Config};

use super::connection::Connection;
use super::errors::explain_connect;
use super::target::{Host, Target};
use crate::store::StoreError;
use crate::stores::Credentials;
use crate::stores::handshake::handshake;
use crate::stores::wakeups::Wakeups;

/// How long to wait for a host before the next one is tried, too.
const HEAD_START: Duration = Duration::from_millis(250);

impl Target {
    /// Opens a connection. It wakes those callers that a notification names.
    pub(super) async fn connect(&self, wakeups: &Arc<Wakeups>) -> Result<Connection, StoreError> {
        let mut config = self.config.clone();
        if let Some(Credentials { user, password }) = self.credentials.fetch(self.connect_timeout).await? {
            user.map(|user| config.user(user));
            config.password(password);
        }
        let attempts = in_turn(self.hosts.iter().collect(), |host| self.connect_to(&config, host, wakeups));
        let late = || {
            let (address, time) = (self.address(), self.connect_timeout);
            StoreError::transient(format!("{address} could not be connected to within {time:?}"))
        };
        handshake(self.connect_timeout, attempts).await.unwrap_or_else(|| Err(late()))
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
        let connection = Connection::open(client, driver.abort_handle(), address, self.health.clone()).await?;
        if !connection.is_direct() {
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
    Err(if errors.is_empty() {
        StoreError::transient("the name of the host has no address")
    } else {
        StoreError::of_all(errors)
    })
}
