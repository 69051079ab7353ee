//! Validates the connection settings, and opens connections with them.

mod primary;
mod survey;
mod election;
mod server;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;

use futures_util::future::join;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation};
use tokio_postgres::{AsyncMessage, Config};

use self::primary::Primary;
use self::server::Sighting;
use super::connection::{Connection, Driven};
use super::handshake::Handshake;
use super::health::Health;
use super::hosts::{Host, hosts};
use super::sslmode;
use super::url::{Parameters, bad};
use crate::LockError;
use crate::base::erased::boxed;
use crate::base::gauge::Gauge;
use crate::builtin::Result;
use crate::builtin::config::{CONNECT_TIMEOUT, StoreConfig};
use crate::builtin::net::dial::{connect, dial, handshake, may_be_several_servers, resolve};
use crate::builtin::net::names::{NameWatch, Names, Trial};
use crate::builtin::net::ports::blame_port;
use crate::builtin::net::tls::Tls;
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
    primary: Primary,
    /// Counts the connections whose sockets are open.
    pub(crate) open: Gauge,
    /// The waiters to wake when a notification arrives.
    pub(crate) wakeups: Arc<Wakeups>,
    /// Whether the user hasn't chosen a schema, and no connection has shown yet that `public` is the
    /// obvious one. Later connections aren't checked, because refusing them would lose held locks.
    pub(crate) checks_search_path: AtomicBool,
}

/// The result of a successful login at one of several addresses.
struct Login {
    sighting: Sighting,
    /// The connection, or an error if the server can't store locks.
    connection: Result<Connection>,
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
        // In libpq, zero means no limit. We treat it as unset, because a connection that hung would
        // block its pool.
        let from_url = (seconds > 0).then(|| Duration::from_secs(seconds.unsigned_abs()));
        let connect_timeout = settings
            .connect_timeout
            .or(from_url)
            .unwrap_or(CONNECT_TIMEOUT);

        let (mode, tls) = sslmode::tls(parameters, &settings.certificates)?;
        let mut config = login(parameters)?;
        config.ssl_mode(mode);

        let hosts = hosts(parameters)?;
        if !sslmode::is_deliberate(parameters, mode, &tls) {
            let addresses = hosts.iter().map(|host| host.address.as_str());
            let modes = ["sslmode=verify-full", "sslmode=require", "sslmode=disable"];
            settings.credentials.require_local(addresses, modes)?;
        }

        Ok(Target {
            hosts,
            config,
            credentials: settings.credentials.clone(),
            tls,
            connect_timeout,
            health: Arc::default(),
            names: Names::default(),
            primary: Primary::new(),
            open: Gauge::default(),
            wakeups,
            checks_search_path: AtomicBool::new(false),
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

    /// Returns a number that increases whenever we may have reconnected to another server.
    pub(crate) fn epoch(&self) -> u64 {
        self.health.epoch()
    }

    /// Returns whether the URL lists several hosts, or its one name has led to several servers. We
    /// would then follow a failover.
    pub(crate) fn has_several_servers(&self) -> bool {
        self.hosts.len() > 1 || self.primary.has_seen_another()
    }

    /// Opens a connection. If the URL leads to several addresses, `primary` decides which one to use.
    pub(crate) async fn connect(self: &Arc<Self>) -> Result<Connection> {
        let config = self.with_credentials().await?;

        let mut connection = None;
        if let [host] = &self.hosts[..]
            && !self.primary.is_needed()
        {
            let attempt = boxed(self.connect_to_only_server(&config, host));
            let attempt = handshake(self.connect_timeout, attempt).await;
            connection = attempt.ok_or_else(|| self.too_slow(&host.label))??;
        }
        let connection = match connection {
            Some(connection) => connection,
            None => boxed(self.connect_to_primary(config)).await?,
        };

        self.check_search_path(&connection)?;
        if !connection.is_direct() {
            self.wakeups.never_come();
        }
        Ok(connection)
    }

    /// Rejects a search path that looks as if it chose distlock's schema.
    ///
    /// Applications often separate their tenants by `search_path`. distlock qualifies every name
    /// with its own schema, so those tenants would share their locks and results.
    fn check_search_path(&self, connection: &Connection) -> Result<()> {
        if let Some(schema) = &connection.preferred_schema
            && self.checks_search_path.load(Ordering::Relaxed)
        {
            let schema = utf8_percent_encode(schema, const { &NON_ALPHANUMERIC.remove(b'_') });
            return Err(StoreError::permanent(format!(
                "the connection's `search_path` prefers another schema to `public`, but distlock \
                 ignores that setting, so programs with different search paths would share their \
                 locks and results. To keep the data that distlock has stored so far, add \
                 `schema=public` to the URL. For separate data, choose a schema that no other \
                 tenant uses, such as `schema={schema}`, and create distlock's tables there. \
                 Existing locks and results then stay behind in `public`, so finished work can run \
                 again"
            )));
        }

        self.checks_search_path.store(false, Ordering::Relaxed);
        Ok(())
    }

    fn too_slow(&self, address: &str) -> StoreError {
        let time = self.connect_timeout;
        let text = format!("failed to connect to {address} within {time:?}");
        StoreError::transient(blame_port("PostgreSQL", address, text))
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

    /// Connects to the URL's only host. Returns `None` if its name may lead to several servers.
    async fn connect_to_only_server(
        self: &Arc<Self>,
        config: &Config,
        host: &Host,
    ) -> Result<Option<Connection>> {
        if host.is_socket() {
            let driven = self.log_in_to(None, config, host).await?;
            return Connection::open(driven, self.health.clone())
                .await
                .map(Some);
        }

        let answer = resolve((host.address.as_str(), host.port)).await;
        if answer.as_deref().is_ok_and(may_be_several_servers) {
            return Ok(None);
        }

        let time = self.connect_timeout;
        let failed = |error| host.not_connected(&error);
        let addresses = self
            .names
            .order(&host.address, host.port, answer, time)
            .await;
        let greet = async |stream| {
            let driven = self.log_in_to(Some(stream), config, host).await?;
            Connection::open(driven, self.health.clone()).await
        };
        dial(addresses.map_err(failed)?, time, failed, greet)
            .await
            .map(Some)
            .map_err(StoreError::of_all)
    }

    /// Logs in like [`log_in_to`](Self::log_in_to), and also queries the server's identity.
    async fn log_in_and_identify(
        self: &Arc<Self>,
        stream: Option<TcpStream>,
        config: &Config,
        host: &Host,
    ) -> Result<Login> {
        let driven = self.log_in_to(stream, config, host).await?;

        // Send the identity queries first, because `open` closes the connection if it fails.
        let client = driven.client.clone();
        let sighting = boxed(Sighting::read(&client, host.label.clone()));
        let connection = boxed(Connection::open(driven, self.health.clone()));
        let (sighting, connection) = join(sighting, connection).await;
        Ok(Login {
            sighting,
            connection,
        })
    }

    /// Logs in over `stream`, or over the host's Unix socket if `stream` is `None`.
    async fn log_in_to(
        self: &Arc<Self>,
        stream: Option<TcpStream>,
        config: &Config,
        host: &Host,
    ) -> Result<Driven> {
        let failed = |error| host.not_connected(&error);
        if let Some(stream) = stream {
            let address = stream.peer_addr().map_err(failed)?;
            let peer = self.names.watch(&host.address, address, self.trial(host));
            return self.log_in(stream, peer, config, host).await;
        }

        #[cfg(not(unix))]
        return Err(failed(std::io::ErrorKind::Unsupported.into()));

        #[cfg(unix)]
        {
            let path = format!("{}/.s.PGSQL.{}", host.address, host.port);
            let stream = tokio::net::UnixStream::connect(path)
                .await
                .map_err(failed)?;

            // As in libpq, `sslmode` doesn't apply to Unix sockets.
            let mut config = config.clone();
            config
                .ssl_mode(SslMode::Disable)
                .ssl_negotiation(SslNegotiation::Postgres);
            self.log_in(stream, NameWatch::default(), &config, host)
                .await
        }
    }

    fn trial(self: &Arc<Self>, host: &Host) -> Trial {
        let (target, host) = (self.clone(), host.clone());
        Arc::new(move |address| boxed(target.clone().try_address(host.clone(), address)))
    }

    /// Tests one of a host's addresses by logging in. Fails if the server is read-only.
    async fn try_address(self: Arc<Self>, host: Host, address: SocketAddr) -> Result<()> {
        let config = self.with_credentials().await?;
        let stream = connect(address).await;
        let stream = stream.map_err(|error| host.not_connected(&error))?;

        let driven = self
            .log_in(stream, NameWatch::default(), &config, &host)
            .await?;

        // Use a fresh `Health`, because the current server's latency and abandoned backends don't
        // apply to the server being tested.
        Connection::open(driven, Arc::default()).await.map(drop)
    }

    /// Logs in over `stream`, and spawns the connection's driver task. When a notification arrives,
    /// the task wakes the waiter whose token is in the payload.
    async fn log_in<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        &self,
        stream: S,
        peer: NameWatch,
        config: &Config,
        host: &Host,
    ) -> Result<Driven> {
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

        Ok(Driven {
            client: Arc::new(client),
            driver: driver.abort_handle(),
            address: address.to_owned(),
            has_moved,
        })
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
            "`disable` or `prefer`, because distlock doesn't support GSSAPI",
        )),
    }
}
