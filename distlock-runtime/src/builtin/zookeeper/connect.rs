//! Connects to a server and resumes the session there.
//!
//! Left alone, the client crate would reconnect automatically with exponential backoff, and would
//! then send every request that was made in the meantime. To prevent that, each connection has its
//! own thread and runtime. Both shut down when the connection ends, which also drops the crate's
//! task. [`Ensemble`] stores the session's ID and password for the next connection.

use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{Either, select};
use tokio::net::TcpStream;
use tokio::runtime::Builder;
use tokio::time::timeout;
use tracing::warn;
use zookeeper_client::{Client, Connector, Error, SaslOptions, SessionInfo, SessionState};

use super::errors::explain;
use super::layout::Layout;
use super::session::Session;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::base::sync::Mutex;
use crate::base::task;
use crate::builtin::Result;
use crate::builtin::net::dial::handshake;
use crate::builtin::net::link::{ConnectAttempt, Connection};
use crate::builtin::net::names::{NameWatch, Trial};
use crate::builtin::net::target::Target;
use crate::builtin::net::url::Host;
use crate::store::StoreError;

/// How often we check whether a connection's requests have finished, before replacing the
/// connection after a DNS change. New requests wait in the meantime.
const DRAIN_CHECK: Duration = Duration::from_millis(20);

/// The servers, the settings and the session: the state that outlives a connection.
pub(super) struct Ensemble {
    pub(super) target: Target,
    pub(super) layout: Layout,
    /// The session timeout to ask for. A server may grant less.
    pub(super) session_timeout: Duration,
    uses_sasl: bool,
    /// The session to resume, and when it last had a connection.
    session: Mutex<Option<(SessionInfo, Time)>>,
    /// Held while the old connection finishes its requests, so that the next connection doesn't
    /// take over the session too early.
    handover: tokio::sync::Mutex<()>,
}

impl Ensemble {
    pub(super) fn new(
        target: Target,
        layout: Layout,
        session_timeout: Duration,
        uses_sasl: bool,
    ) -> Ensemble {
        Ensemble {
            target,
            layout,
            session_timeout,
            uses_sasl,
            session: Mutex::default(),
            handover: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the id of the current session, or 0 if there is none.
    pub(super) fn session_id(&self) -> i64 {
        self.session
            .lock()
            .as_ref()
            .map_or(0, |(session, _)| session.id().0)
    }

    /// Removes and returns the current session if `is_idle` returns `true`.
    ///
    /// The session is removed before `is_idle` is called, and restored if the store is busy. This
    /// order ensures that either `is_idle` sees a concurrent acquisition, or the acquisition finds
    /// that its session is no longer current.
    pub(super) fn give_up_session(&self, is_idle: impl Fn() -> bool) -> Option<SessionInfo> {
        let taken = self.session.lock().take()?;
        if is_idle() {
            return Some(taken.0);
        }

        self.session.lock().get_or_insert(taken);
        None
    }

    /// Sends `closeSession`, so that the server doesn't log a warning. The client crate sends this
    /// request only when a non-detached client is dropped, so we resume the session with such a
    /// client and then drop it.
    pub(super) async fn end_session(&self, session: SessionInfo) -> Option<()> {
        let login = self.target.login().await.ok()?;

        // Use the same host as the last connection. Closing the session through a different host
        // would leave that connection open.
        let hosts = &self.target.hosts;
        let last = self
            .target
            .next_host
            .load(Ordering::Relaxed)
            .wrapping_sub(1);
        let address = self.url_of(hosts.get(last % hosts.len())?);
        let connector = self.connector(login.as_ref()).ok()?.with_session(session);

        let mut state = connector.connect(&address).await.ok()?.state_watcher();
        while !state.state().is_terminated() {
            state.changed().await;
        }
        Some(())
    }

    /// Starts the thread of a new connection.
    pub(super) fn start(self: Arc<Self>, attempt: ConnectAttempt<Session>) {
        // Use `event_interval(1)` to stop the client crate from resuming the session by itself,
        // which would steal the session from our next connection. When the crate's task finds its
        // connection broken, it opens a new socket in the same poll, and would resume the session
        // on its next poll. This setting makes Tokio poll `serve` in between, so that `serve`
        // returns and the runtime shuts down first.
        let mut builder = Builder::new_current_thread();
        builder.event_interval(1);

        // If no thread can be started, the attempt is dropped, and its callers get an error.
        let _ = task::start_with(
            &mut builder,
            "distlock-zookeeper",
            boxed(self.serve(attempt)),
        );
    }

    /// Connects, and serves the connection until it ends.
    async fn serve(self: Arc<Self>, attempt: ConnectAttempt<Session>) {
        let (connection, peer) = match self.connect().await {
            Ok(connected) => connected,
            Err(error) => return attempt.fail(self.target.explain_refusal(error)),
        };

        let mut state = connection.client.state_watcher();
        let disconnected = pin!(async {
            while state.state() == SessionState::SyncConnected {
                state.changed().await;
            }
        });
        let heartbeats = pin!(Session::send_heartbeats(
            &connection,
            self.target.connect_timeout
        ));
        let replaced = pin!(self.until_replaced(&connection, &peer));

        attempt
            .serve(
                connection.clone(),
                select(disconnected, select(heartbeats, replaced)),
            )
            .await;

        if let Some((_, connected)) = &mut *self.session.lock() {
            *connected = Time::now();
        }
    }

    /// Waits until it is time to replace `connection`. The new connection takes over the session,
    /// which aborts any requests that remain on the old connection.
    async fn until_replaced(&self, connection: &Connection<Session>, peer: &NameWatch) {
        // Let the requests in flight finish only if we are reconnecting because the host name has a
        // new address. If the connection was retired instead, it has already failed.
        if let Either::Right(_) = select(pin!(connection.retired()), pin!(peer.moved())).await {
            let _handover = self.handover.lock().await;
            connection.retire();

            // Keep the timeout short, because new requests are blocked until this connection
            // closes.
            let drained = connection.drained(DRAIN_CHECK);
            let _ = timeout(self.target.connect_timeout / 3, drained).await;
        }
    }

    /// Tries the servers one at a time, because concurrent connections would steal the session from
    /// each other.
    async fn connect(self: &Arc<Self>) -> Result<(Arc<Connection<Session>>, NameWatch)> {
        // Wait for the old connection to finish its requests, which resuming the session would
        // abort.
        drop(self.handover.lock().await);
        self.forget_old_session();

        let login = self.target.login().await?;
        let time = self.target.connect_timeout;
        // A detached client keeps its session open when it is dropped.
        let connector = self.connector(login.as_ref())?.with_detached();

        let hosts = &self.target.hosts;
        let mut errors = Vec::new();
        for _ in hosts {
            let turn = self.target.next_host.fetch_add(1, Ordering::Relaxed);
            let Some(host) = hosts.get(turn % hosts.len()) else {
                break;
            };

            let name = format!("ZooKeeper at {host}");
            let late =
                || StoreError::transient(format!("failed to connect to {name} within {time:?}"));

            for address in self.addresses(host, turn / hosts.len()).await {
                let sent = Time::now();
                match handshake(
                    time,
                    boxed(self.connect_to(&address, &name, connector.clone())),
                )
                .await
                .ok_or_else(late)
                {
                    // Don't try another server from here on, even if opening the session fails. The
                    // client crate has started a task that stops only when this thread exits.
                    Ok(Ok(client)) => {
                        let opened = handshake(
                            time,
                            boxed(Session::open(
                                client,
                                sent,
                                login.is_some(),
                                self.layout.clone(),
                            )),
                        )
                        .await;
                        let session = opened
                            .ok_or_else(late)?
                            .map_err(|error| explain(error, &name))?;
                        let peer = self.watch(host, &address).await;
                        let tolerance = self.target.tolerance(sent);
                        return Ok((Connection::new(session, name, tolerance), peer));
                    }
                    Ok(Err(error)) if !error.is_transient() => return Err(error),
                    Ok(Err(error)) | Err(error) => errors.push(error),
                }
            }
        }

        Err(self.target.unreachable(errors))
    }

    /// Watches DNS to detect when `host` no longer resolves to `address`, which is one of the
    /// values returned by [`addresses`](Self::addresses).
    async fn watch(self: &Arc<Self>, host: &Host, address: &Host) -> NameWatch {
        let names = &self.target.names;
        let (ensemble, own_host) = (self.clone(), host.clone());
        let trial: Trial =
            Arc::new(move |address| boxed(ensemble.clone().try_address(own_host.clone(), address)));

        match address.name.parse::<IpAddr>() {
            Ok(ip) => names.watch(&host.name, (ip, host.port).into(), trial),
            Err(_) => names.watch_all(&host.name, host.port, trial).await,
        }
    }

    /// Opens an additional session at one of a host's addresses, and writes through it. The session
    /// ends when its client is dropped.
    async fn try_address(self: Arc<Self>, mut host: Host, address: SocketAddr) -> Result<()> {
        let name = format!("ZooKeeper at {host}");
        // With TLS, the client crate needs the host name, so it has to choose the address itself.
        if self.target.tls.is_none() {
            host.name = address.ip().to_string();
        }

        let login = self.target.login().await?;
        let connector = self.connector(login.as_ref())?;

        let opened = async {
            let sent = Time::now();
            let client = connector.connect(&self.url_of(&host)).await?;
            Session::open(client, sent, login.is_some(), self.layout.clone()).await
        };
        opened
            .await
            .map(drop)
            .map_err(|error| explain(error, &name))
    }

    /// Resolves a host, and rotates the addresses so that each `round` starts with a different one.
    /// With TLS, returns the host unresolved, because the client crate needs the name and chooses
    /// an address itself.
    async fn addresses(&self, host: &Host, round: usize) -> Vec<Host> {
        let (names, time) = (&self.target.names, self.target.connect_timeout);
        if self.target.tls.is_none()
            && let Ok(Ok(mut found)) =
                timeout(time, names.addresses(&host.name, host.port, time)).await
        {
            let first = round % found.len();
            found.rotate_left(first);
            return found
                .iter()
                .map(|address| Host {
                    name: address.ip().to_string(),
                    ..*host
                })
                .collect();
        }

        vec![host.clone()]
    }

    /// Connects to one address. Resumes the session, or starts a new one if it has expired.
    async fn connect_to(&self, host: &Host, name: &str, connector: Connector) -> Result<Client> {
        let address = self.url_of(host);
        let mut resuming = connector.clone();
        if let Some((session, _)) = &*self.session.lock() {
            resuming = resuming.with_session(session.clone());
        }

        let mut connected = resuming.connect(&address).await;
        if matches!(connected, Err(Error::SessionExpired)) {
            *self.session.lock() = None;
            connected = connector.connect(&address).await;
        }

        match connected {
            Err(Error::NoHosts) => Err(diagnose(host, name).await),
            Err(error) => Err(explain(error, name)),
            Ok(client) => {
                self.set_session(&client);
                Ok(client)
            }
        }
    }

    /// Returns a host's address in the format that the client crate expects.
    fn url_of(&self, host: &Host) -> String {
        match self.target.tls {
            Some(_) => format!("tcp+tls://{host}"),
            None => format!("tcp://{host}"),
        }
    }

    /// Returns the client's settings.
    #[cfg_attr(not(feature = "zookeeper-tls"), allow(clippy::unnecessary_wraps))]
    fn connector(&self, login: Option<&(String, String)>) -> Result<Connector> {
        let connector = Client::connector()
            .with_fail_eagerly()
            .with_session_timeout(self.session_timeout);
        let connector = match login {
            Some((user, password)) if self.uses_sasl => {
                connector.with_sasl(SaslOptions::digest_md5(user.clone(), password.clone()))
            }
            Some((user, password)) => {
                connector.with_auth("digest", format!("{user}:{password}").as_bytes())
            }
            None => connector,
        };

        #[cfg(feature = "zookeeper-tls")]
        if let Some(tls) = &self.target.tls {
            crate::builtin::net::tls::install_provider()
                .map_err(|error| StoreError::permanent(error.to_string()))?;
            let unusable = |error| {
                StoreError::permanent(format!("failed to load the TLS certificates: {error}"))
            };
            return Ok(connector.with_tls(tls_options(&tls.certificates()).map_err(unusable)?));
        }

        Ok(connector)
    }

    /// Abandons a session that has been disconnected for twice its timeout. A server rejects a
    /// session that has seen newer state than the server has, so without this limit, we could keep
    /// trying to resume the session forever.
    fn forget_old_session(&self) {
        let mut session = self.session.lock();
        if let Some((_, connected)) = *session
            && connected.age() > 2 * self.session_timeout
        {
            *session = None;
        }
    }

    /// Stores the client's session, and warns if a new session's timeout is shorter than requested.
    fn set_session(&self, client: &Client) {
        let asked = self.session_timeout;
        let granted = client.session_timeout();
        if granted < asked && client.session_id().0 != self.session_id() {
            warn!(
                target: "distlock", ?asked, ?granted,
                "ZooKeeper granted a shorter session timeout than requested, which lowers the \
                 maximum `ttl`; raise the server's `maxSessionTimeout` (in milliseconds), or \
                 lower `?session_timeout=` in the URL and keep each `ttl` at least 5s below it"
            );
        }

        *self.session.lock() = Some((client.session().clone(), Time::now()));
    }
}

#[cfg(feature = "zookeeper-tls")]
fn tls_options(
    certificates: &crate::builtin::Certificates,
) -> Result<zookeeper_client::TlsOptions, Error> {
    let text = |pem: &crate::builtin::Pem| String::from_utf8_lossy(&pem.text).into_owned();
    let tls = zookeeper_client::TlsOptions::new()
        .with_pem_ca(&certificates.roots.as_ref().map_or_default(text))?;
    match &certificates.client {
        Some((certificate, key)) => tls.with_pem_identity(&text(certificate), &text(key)),
        None => Ok(tls),
    }
}

/// Opens a plain TCP connection to find out why connecting failed, because the client crate doesn't
/// report the reason.
async fn diagnose(host: &Host, name: &str) -> StoreError {
    StoreError::transient(
        match TcpStream::connect((host.name.as_str(), host.port)).await {
            Err(why) => format!("failed to connect to {name} ({why})"),
            Ok(_) => format!(
                "{name} closed the connection; check that ZooKeeper is listening on this port, \
                 that it has a quorum and hasn't reached `maxClientCnxns`, and that your TLS \
                 settings and certificates match the server's"
            ),
        },
    )
}
