//! Opens connections. If there are several hosts, the one that takes writes is used.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_postgres::config::{SslMode, SslNegotiation};
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{AsyncMessage, Config};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::connection::Connection;
use super::errors::explain_connect;
use super::target::{Host, Target};
use crate::store::StoreError;
use crate::stores::Credentials;
use crate::stores::net::dial::{dial, first_of, handshake};
use crate::stores::wait::wakeups::Wakeups;

impl Target {
    /// Opens a connection. It wakes those callers that a notification names.
    pub(super) async fn connect(&self, wakeups: &Arc<Wakeups>) -> Result<Connection, StoreError> {
        let mut config = self.config.clone();
        if let Some(Credentials { user, password }) = self.credentials.fetch(self.connect_timeout).await? {
            user.map(|user| config.user(user));
            config.password(password);
        }
        let attempts = first_of(
            self.hosts.iter().collect(),
            self.connect_timeout,
            |_| false,
            |host| self.connect_to(&config, host, wakeups),
        );
        let late = || {
            let (address, time) = (self.address(), self.connect_timeout);
            StoreError::transient(format!("{address} could not be connected to within {time:?}"))
        };
        handshake(self.connect_timeout, attempts).await.ok_or_else(late)?.map_err(StoreError::of_all)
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
        let greet = |stream| self.log_in(stream, config, host, wakeups);
        dial((host.address.as_str(), host.port), self.connect_timeout, failed, greet).await.map_err(StoreError::of_all)
    }

    async fn log_in<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        &self,
        stream: S,
        config: &Config,
        host: &Host,
        wakeups: &Arc<Wakeups>,
    ) -> Result<Connection, StoreError> {
        let address = host.label.as_str();
        let tls = self.tls.config().map_err(|error| StoreError::permanent(error.to_string()))?;
        let mut tls = MakeRustlsConnect::new(rustls::ClientConfig::clone(&tls));
        let tls = MakeTlsConnect::<S>::make_tls_connect(&mut tls, &host.name)
            .map_err(|error| StoreError::permanent(format!("{address}: {error}")))?;
        let (client, mut connection) =
            config.connect_raw(stream, tls).await.map_err(|error| explain_connect(error, config, address))?;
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
