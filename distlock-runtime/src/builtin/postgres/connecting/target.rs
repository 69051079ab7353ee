//! The validated connection settings, and the code that connects with them. If there are several
//! hosts, the first that turns out to be writable is used.

use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation};
use tokio_postgres::{AsyncMessage, Config};

use super::connection::{Connection, Health};
use super::handshake::Handshake;
use super::sslmode;
use super::url::{Parameters, bad};
use crate::LockError;
use crate::base::erased::{boxed, join_all};
use crate::base::gauge::Gauge;
use crate::builtin::Result;
use crate::builtin::config::{CONNECT_TIMEOUT, StoreConfig};
use crate::builtin::net::dial::{connect, dial, first_of, handshake};
use crate::builtin::net::names::{NameWatch, Names, Trial};
use crate::builtin::net::tls::Tls;
use crate::builtin::net::url::ENCODE;
use crate::builtin::postgres::errors::explain_connect;
use crate::builtin::wait::wakeups::Wakeups;
use crate::builtin::{Credentials, CredentialsProvider};
use crate::store::StoreError;

/// The hosts to connect to, and how to log in.
pub(crate) struct Target {
    pub(crate) hosts: Vec<Host>,
    /// The driver's settings for the login, without the hosts.
    pub(crate) config: Config,
    credentials: CredentialsProvider,
    pub(crate) tls: Tls,
    pub(crate) connect_timeout: Duration,
    health: Arc<Health>,
    names: Names,
    /// Counts the connections whose sockets are open.
    pub(crate) open: Gauge,
    /// The waiters that notifications wake.
    pub(crate) wakeups: Arc<Wakeups>,
}

/// One host of the URL.
#[derive(Clone)]
pub(crate) struct Host {
    /// The name that the server's certificate must have.
    name: String,
    /// A name, an IP address, or the folder of a Unix socket.
    pub(crate) address: String,
    port: u16,
    /// The name of the host in messages.
    label: String,
}

impl Target {
    pub(crate) fn new(
        parameters: &Parameters,
        settings: &StoreConfig,
        wakeups: Arc<Wakeups>,
    ) -> Result<Target, LockError> {
        let seconds = parameters
            .get("connect_timeout")
            .map_or(Ok(0), |text| text.trim().parse::<i64>());
        let seconds = seconds.map_err(|_| bad("connect_timeout", "a number of seconds"))?;
        // For libpq, zero means no limit. A connection that hangs would then block its pool.
        let from_url = (seconds > 0).then(|| Duration::from_secs(seconds.unsigned_abs()));
        let connect_timeout = settings
            .connect_timeout
            .or(from_url)
            .unwrap_or(CONNECT_TIMEOUT);

        let (mode, tls) = sslmode::tls(parameters, &settings.certificates)?;
        let mut config = login(parameters)?;
        config.ssl_mode(mode);

        Ok(Target {
            hosts: hosts(parameters)?,
            config,
            credentials: settings.credentials.clone(),
            tls,
            connect_timeout,
            health: Arc::default(),
            names: Names::default(),
            open: Gauge::default(),
            wakeups,
        })
    }

    /// Returns the list of hosts, for messages.
    pub(crate) fn address(&self) -> String {
        self.hosts
            .iter()
            .map(|host| host.label.as_str())
            .collect::<Vec<_>>()
            .join(",")
    }

    /// Opens a connection. The hosts are tried in order, and a slow host is raced against the next
    /// one.
    pub(crate) async fn connect(self: &Arc<Self>) -> Result<Connection> {
        let time = self.connect_timeout;
        let config = self.with_credentials().await?;
        let attempts = first_of(
            self.hosts.iter().collect(),
            time,
            |_| false,
            |host| self.connect_to(&config, host),
        );

        let late = || {
            let address = self.address();
            StoreError::transient(format!(
                "{address} could not be connected to within {time:?}"
            ))
        };
        let connection = handshake(time, boxed(attempts))
            .await
            .ok_or_else(late)?
            .map_err(StoreError::of_all)?;

        if !connection.is_direct() {
            self.wakeups.never_come();
        }
        Ok(connection)
    }

    /// Returns a connection to each host that takes writes.
    pub(crate) async fn connect_to_all(self: &Arc<Self>) -> Result<Vec<Connection>> {
        let config = self.with_credentials().await?;
        let connect = |host| handshake(self.connect_timeout, boxed(self.connect_to(&config, host)));
        let attempts = join_all(self.hosts.iter().map(connect)).await;
        Ok(attempts.into_iter().flatten().flatten().collect())
    }

    async fn with_credentials(&self) -> Result<Config> {
        let mut config = self.config.clone();
        let credentials = self.credentials.fetch(self.connect_timeout).await?;
        if let Some(Credentials { user, password }) = credentials {
            if let Some(user) = user {
                config.user(user);
            }
            config.password(password);
        }
        Ok(config)
    }

    /// Connects to one host, over TCP or a Unix socket.
    async fn connect_to(self: &Arc<Self>, config: &Config, host: &Host) -> Result<Connection> {
        let failed = |error| host.not_connected(&error);
        #[cfg(unix)]
        if host.address.starts_with('/') {
            let stream =
                tokio::net::UnixStream::connect(format!("{}/.s.PGSQL.{}", host.address, host.port))
                    .await
                    .map_err(failed)?;

            // As for libpq, `sslmode` doesn't apply to a Unix socket.
            let mut config = config.clone();
            config
                .ssl_mode(SslMode::Disable)
                .ssl_negotiation(SslNegotiation::Postgres);
            return self
                .log_in(stream, NameWatch::default(), &config, host, &self.health)
                .await;
        }

        let greet = async |stream: TcpStream| {
            let address = stream.peer_addr().map_err(failed)?;
            let peer = self.names.watch(&host.address, address, self.trial(host));
            self.log_in(stream, peer, config, host, &self.health).await
        };

        let time = self.connect_timeout;
        let addresses = self.names.addresses(&host.address, host.port, time).await;
        dial(addresses.map_err(failed)?, time, failed, greet)
            .await
            .map_err(StoreError::of_all)
    }

    fn trial(self: &Arc<Self>, host: &Host) -> Trial {
        let (target, host) = (self.clone(), host.clone());
        Arc::new(move |address| boxed(target.clone().try_address(host.clone(), address)))
    }

    /// Logs in at one address of a host. That fails on a server that takes no writes.
    async fn try_address(self: Arc<Self>, host: Host, address: SocketAddr) -> Result<()> {
        let config = self.with_credentials().await?;
        let stream = connect(address).await;
        let stream = stream.map_err(|error| host.not_connected(&error))?;

        // The latency and the abandoned backends of the server in use don't apply to this one.
        let health = Arc::default();
        self.log_in(stream, NameWatch::default(), &config, &host, &health)
            .await
            .map(drop)
    }

    /// Logs in over `stream`, and spawns the connection's driver task. That task also wakes the
    /// waiter whose token a notification carries.
    async fn log_in<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        &self,
        stream: S,
        peer: NameWatch,
        config: &Config,
        host: &Host,
        health: &Arc<Health>,
    ) -> Result<Connection> {
        let address = host.label.as_str();
        let tls = Handshake {
            tls: &self.tls,
            host: &host.name,
        };
        let (client, mut connection) = config
            .connect_raw(stream, tls)
            .await
            .map_err(|error| explain_connect(error, config, address))?;

        let notified = self.wakeups.clone();
        let open = self.open.count();
        let messages = poll_fn(move |cx| {
            while let Some(Ok(message)) = ready!(connection.poll_message(cx)) {
                if let AsyncMessage::Notification(notification) = message {
                    notified.wake(notification.payload());
                }
            }
            Poll::Ready(())
        });

        let has_moved = peer.flag();
        let driver = tokio::spawn(boxed(async move {
            messages.await;
            // The task owns these guards, so that they last as long as the socket.
            drop((open, peer));
        }));

        Connection::open(
            client,
            driver.abort_handle(),
            address,
            has_moved,
            health.clone(),
        )
        .await
    }
}

impl Host {
    fn not_connected(&self, error: &io::Error) -> StoreError {
        StoreError::transient(format!(
            "{} could not be connected to ({error})",
            self.label
        ))
    }
}

/// Converts the parameters for the login into the driver's settings.
fn login(parameters: &Parameters) -> Result<Config, LockError> {
    let mut config = Config::new();
    if let Some(user) = parameters.get("user") {
        config.user(user);
    }
    if let Some(password) = parameters.password() {
        config.password(password);
    }
    if let Some(name) = parameters.get("dbname") {
        config.dbname(name);
    }
    if let Some(options) = parameters.get("options") {
        config.options(options);
    }

    config.application_name(parameters.get("application_name").unwrap_or("distlock"));
    config.channel_binding(match parameters.get("channel_binding") {
        Some("disable") => ChannelBinding::Disable,
        Some("prefer") | None => ChannelBinding::Prefer,
        Some("require") => ChannelBinding::Require,
        Some(_) => return Err(bad("channel_binding", "`disable`, `prefer` or `require`")),
    });
    config.ssl_negotiation(match parameters.get("sslnegotiation") {
        Some("postgres") | None => SslNegotiation::Postgres,
        Some("direct") => SslNegotiation::Direct,
        Some(_) => return Err(bad("sslnegotiation", "`postgres` or `direct`")),
    });
    match parameters.get("gssencmode") {
        Some("disable" | "prefer") | None => Ok(config),
        Some(_) => Err(bad(
            "gssencmode",
            "`disable` or `prefer`, because distlock has no GSSAPI",
        )),
    }
}

/// Combines the lists `host`, `hostaddr` and `port` into hosts.
fn hosts(parameters: &Parameters) -> Result<Vec<Host>, LockError> {
    let list = |name| {
        parameters
            .get(name)
            .unwrap_or_default()
            .split(',')
            .map(str::trim)
            .collect::<Vec<_>>()
    };
    let names = list("host");
    let addresses = list("hostaddr");
    let ports = list("port");
    let count = names.len().max(addresses.len());
    if ports.len() != 1 && ports.len() != count {
        return Err(bad("port", "one number, or one for each host"));
    }

    let host = |index: usize| {
        let [name, address, port] = [&names, &addresses, &ports].map(|list| {
            list.get(index)
                .or(list.first())
                .copied()
                .filter(|text| !text.is_empty())
        });
        let port = port
            .map_or(Ok(5432), str::parse)
            .map_err(|_| bad("port", &format!("a number up to 65535; {ENCODE}")))?;

        if address.is_some_and(|address| address.parse::<IpAddr>().is_err()) {
            return Err(bad("hostaddr", "an IP address"));
        }

        let name = name.or(address).unwrap_or("localhost");
        if !name.starts_with('/')
            && !name
                .chars()
                .all(|c| c.is_alphanumeric() || "-._:%".contains(c))
        {
            return Err(bad(
                "host",
                &format!("a name, an IP address or a folder; {ENCODE}"),
            ));
        }

        let address = address.unwrap_or(name).to_owned();
        // With an unescaped character in the password, the supposed host may be a part of that
        // password.
        let label = if parameters.is_ambiguous {
            format!("the URL's host (not shown, because an `@` follows it; {ENCODE})")
        } else {
            format!("{address}:{port}")
        };
        Ok(Host {
            name: name.to_owned(),
            address,
            port,
            label,
        })
    };

    (0..count).map(host).collect()
}
