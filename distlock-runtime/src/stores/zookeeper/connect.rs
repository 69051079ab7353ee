//! Connects to a server, and resumes the session there.
//!
//! The client crate would reconnect by itself, with pauses that double and with every request that was made meanwhile. So each connection
//! has a thread and a runtime, which end with it and take the crate's task along.

use std::pin::pin;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::{join_all, select};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tracing::warn;
use zookeeper_client::{Client, Connector, Error, SaslOptions, SessionInfo, SessionState};

use super::errors::explain;
use super::layout::Layout;
use super::session::Session;
use crate::clock::Time;
use crate::store::StoreError;
use crate::stores::coordination::Reply;
use crate::stores::net::dial::{handshake, resolve};
use crate::stores::net::link::{Attempt, Connection};
use crate::stores::net::target::Target;
use crate::stores::net::url::Host;

pub(super) struct Ensemble {
    pub(super) target: Target,
    pub(super) layout: Layout,
    /// What is asked for. A server may grant less.
    pub(super) session_timeout: Duration,
    uses_sasl: bool,
    /// The session to resume, and when it last had a connection.
    session: Mutex<Option<(SessionInfo, Time)>>,
    session_id: AtomicI64,
    next_host: AtomicUsize,
}

impl Ensemble {
    pub(super) fn new(target: Target, layout: Layout, session_timeout: Duration, uses_sasl: bool) -> Ensemble {
        let (next_host, (session, session_id)) = (fastrand::usize(..1_000).into(), Default::default());
        Ensemble { target, layout, session_timeout, uses_sasl, session, session_id, next_host }
    }

    /// 0 without a session.
    pub(super) fn session_id(&self) -> i64 {
        self.session_id.load(Ordering::Acquire)
    }

    /// Is the whole work of a connection's thread.
    pub(super) async fn serve(self: Arc<Self>, attempt: Attempt<Session>) {
        let connection = match self.connect().await {
            Ok(connection) => connection,
            Err(error) => return attempt.fail(error),
        };
        let mut state = connection.client.client.state_watcher();
        let disconnected = pin!(async {
            while state.state() == SessionState::SyncConnected {
                state.changed().await;
            }
        });
        // The next connection takes the session, so the requests on this one can't go on.
        let retired = pin!(connection.retired());
        let heartbeats = pin!(Session::send_heartbeats(&connection, self.target.connect_timeout));
        attempt.serve(connection.clone(), select(select(disconnected, retired), heartbeats)).await;
        self.session().iter_mut().for_each(|(_, connected)| *connected = Time::now());
    }

    /// Tries one server after the other. Two connections at once would take the session from each other.
    async fn connect(&self) -> Reply<Arc<Connection<Session>>> {
        // A server with an older state refuses the session for ever.
        if self
            .session()
            .as_ref()
            .is_some_and(|(_, connected)| Time::now().saturating_since(*connected) > 2 * self.session_timeout)
        {
            self.set_session(None);
        }
        let (login, time) = (self.target.login().await?, self.target.connect_timeout);
        let connector = self.connector(login.as_ref())?;
        let servers = self.servers().await;
        let mut errors = Vec::new();
        for _ in &servers {
            let Some((label, host)) = servers.get(self.next_host.fetch_add(1, Ordering::Relaxed) % servers.len())
            else {
                break;
            };
            let (name, sent) = (format!("ZooKeeper at {label}"), Time::now());
            let late = || StoreError::transient(format!("{name} could not be connected to within {time:?}"));
            match handshake(time, self.connect_to(host, &name, connector.clone())).await.unwrap_or_else(|| Err(late()))
            {
                // From here on the crate has a task, which ends only with this thread. So no other server is tried.
                Ok(client) => {
                    let opened = handshake(time, Session::open(client, sent, login.is_some(), &self.layout)).await;
                    let session = opened.ok_or_else(late)?.map_err(|error| explain(error, &name))?;
                    return Ok(Connection::new(session, name));
                }
                Err(error) if error.is_transient() => errors.push(error),
                Err(error) => return Err(error),
            }
        }
        Err(self.target.unreachable(errors))
    }

    /// Each host of the URL with each of its addresses. With TLS, the crate needs the name, and chooses an address by itself.
    async fn servers(&self) -> Vec<(&Host, Host)> {
        let resolved = self.target.hosts.iter().map(|host| async move {
            let addresses = timeout(self.target.connect_timeout, resolve((host.name.as_str(), host.port)));
            match addresses.await {
                Ok(Ok(addresses)) if self.target.tls.is_none() => {
                    addresses.iter().map(|address| (host, Host { name: address.ip().to_string(), ..*host })).collect()
                }
                _ => vec![(host, host.clone())],
            }
        });
        join_all(resolved.collect::<Vec<_>>()).await.concat()
    }

    async fn connect_to(&self, host: &Host, name: &str, connector: Connector) -> Reply<Client> {
        let address = format!("{}://{host}", if self.target.tls.is_some() { "tcp+tls" } else { "tcp" });
        let resumed = self.session().as_ref().map(|(session, _)| session.clone());
        let mut connected =
            resumed.into_iter().fold(connector.clone(), Connector::with_session).connect(&address).await;
        if matches!(connected, Err(Error::SessionExpired)) {
            self.set_session(None);
            connected = connector.connect(&address).await;
        }
        match connected {
            Err(Error::NoHosts) => Err(diagnose(host, name).await),
            connected => {
                connected.inspect(|client| self.set_session(Some(client))).map_err(|error| explain(error, name))
            }
        }
    }

    #[cfg_attr(not(feature = "zookeeper-tls"), allow(clippy::unnecessary_wraps))]
    fn connector(&self, login: Option<&(String, String)>) -> Reply<Connector> {
        let connector =
            Client::connector().with_fail_eagerly().with_detached().with_session_timeout(self.session_timeout);
        let connector = match login {
            Some((user, password)) if self.uses_sasl => {
                connector.with_sasl(SaslOptions::digest_md5(user.clone(), password.clone()))
            }
            Some((user, password)) => connector.with_auth("digest", format!("{user}:{password}").as_bytes()),
            None => connector,
        };
        #[cfg(feature = "zookeeper-tls")]
        if let Some(tls) = &self.target.tls {
            let unusable = |error| StoreError::permanent(format!("the certificates can't be used: {error}"));
            return Ok(connector.with_tls(tls_options(&tls.certificates()).map_err(unusable)?));
        }
        Ok(connector)
    }

    fn set_session(&self, client: Option<&Client>) {
        let (asked, new) = (self.session_timeout, client.filter(|client| client.session_id().0 != self.session_id()));
        if let Some(granted) = new.map(Client::session_timeout).filter(|granted| *granted < asked) {
            warn!(target: "distlock", ?asked, ?granted, "ZooKeeper grants a shorter session, which limits `ttl`; raise its `maxSessionTimeout`, or lower `?session_timeout=`");
        }
        *self.session() = client.map(|client| (client.session().clone(), Time::now()));
        self.session_id.store(client.map_or(0, |client| client.session_id().0), Ordering::Release);
    }

    fn session(&self) -> MutexGuard<'_, Option<(SessionInfo, Time)>> {
        self.session.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(feature = "zookeeper-tls")]
fn tls_options(certificates: &crate::stores::Certificates) -> Result<zookeeper_client::TlsOptions, Error> {
    crate::stores::net::tls::provider();
    let text = |pem: &crate::stores::Pem| String::from_utf8_lossy(&pem.text).into_owned();
    let tls =
        zookeeper_client::TlsOptions::new().with_pem_ca(&certificates.roots.as_ref().map(text).unwrap_or_default())?;
    match &certificates.client {
        Some((certificate, key)) => tls.with_pem_identity(&text(certificate), &text(key)),
        None => Ok(tls),
    }
}

/// The crate doesn't say why it has no connection.
async fn diagnose(host: &Host, name: &str) -> StoreError {
    StoreError::transient(match TcpStream::connect((host.name.as_str(), host.port)).await {
        Err(why) => format!("{name} could not be connected to ({why})"),
        Ok(_) => format!(
            "{name} closed the connection; it has no quorum, is at `maxClientCnxns`, or TLS or a certificate doesn't match"
        ),
    })
}
