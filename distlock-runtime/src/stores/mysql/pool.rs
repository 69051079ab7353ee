//! Connections: how they are made, and those that are idle.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{Either, select};
use mysql_async::prelude::Queryable;
use mysql_async::{ClientIdentity, Conn, DriverError, Error, OptsBuilder, SslOpts};
use tokio::sync::{Notify, Semaphore};

use super::errors::{explain, read_only};
use super::url::Address;
use crate::store::StoreError;
use crate::stores::net::dial::{DialError, first_of, handshake, resolve};
use crate::stores::net::tls::{Tls, Trust, provider};
use crate::stores::net::url::Host;
use crate::stores::record::backend::Reply;
use crate::sync::Mutex;

/// Whether the server is a replica. Without this check, a user with all rights could write there.
pub(super) const IS_READ_ONLY: &str = "@@read_only NOT IN ('0', 'OFF') OR @@innodb_read_only";

/// `READ COMMITTED` takes no gap locks. With `wait_timeout`, a client that vanishes leaves nothing locked for long.
const SESSION: &str = "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED; SET autocommit = 1, completion_type = 0, \
    sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION', sql_safe_updates = 0, sql_select_limit = 1000000, \
    group_concat_max_len = 65536, innodb_lock_wait_timeout = 1, lock_wait_timeout = 1, wait_timeout = 30";

/// It is less than `wait_timeout`.
const LONGEST_IDLE: Duration = Duration::from_secs(15);

const MOST_CONNECTING: usize = 8;

pub(super) struct Pool {
    pub(super) address: Address,
    idle: Mutex<Vec<(Connection, Instant)>>,
    returned: Notify,
    connecting: Semaphore,
    /// The servers whose last connection was made without TLS, which is optional.
    without_tls: Mutex<HashSet<String>>,
}

pub(super) struct Connection {
    pub(super) client: Conn,
    /// Such as `MySQL at host:3306`.
    pub(super) server: String,
    /// Such a one may have been closed while it was idle.
    pub(super) was_used: bool,
}

impl Pool {
    pub(super) fn new(address: Address) -> Pool {
        Pool {
            address,
            idle: Mutex::default(),
            returned: Notify::new(),
            connecting: Semaphore::new(MOST_CONNECTING),
            without_tls: Mutex::default(),
        }
    }

    /// Returns an idle connection. If there is none, this makes one, and takes whichever is free first.
    pub(super) async fn get(self: &Arc<Self>) -> Reply<Connection> {
        let mut connecting = None;
        loop {
            let returned = pin!(self.returned.notified());
            if let Some(idle) = self.take() {
                return Ok(idle);
            }
            let pool = self.clone();
            // This goes on without its caller, or a slow server would never be connected to.
            let connect = async move {
                let _turn = pool.connecting.acquire().await;
                if pool.idle.lock().is_empty() {
                    pool.give_back(pool.connect().await?);
                }
                Ok(())
            };
            if let Either::Right((connected, _)) =
                select(returned, connecting.get_or_insert_with(|| tokio::spawn(connect))).await
            {
                connected.unwrap_or_else(|_| {
                    Err(StoreError::permanent("the MySQL driver has panicked while it logged in"))
                })?;
                connecting = None;
            }
        }
    }

    fn take(&self) -> Option<Connection> {
        let mut idle = self.idle.lock();
        idle.retain(|(_, since)| since.elapsed() < LONGEST_IDLE);
        idle.pop().map(|(connection, _)| connection)
    }

    pub(super) fn give_back(&self, connection: Connection) {
        self.idle.lock().push((connection, Instant::now()));
        self.returned.notify_waiters();
    }

    /// What has befallen one connection has mostly befallen all.
    pub(super) fn clear(&self) {
        self.idle.lock().clear();
    }

    /// Connects to the first host that takes writes.
    async fn connect(&self) -> Reply<Connection> {
        let Address { target, socket, database, .. } = &self.address;
        let (user, password) = target.login().await?.unzip();
        let options = OptsBuilder::default()
            .user(user)
            .pass(password)
            .db_name(Some(database))
            .prefer_socket(false)
            .tcp_keepalive(Some(Duration::from_secs(15)))
            // With these two, the driver needn't ask the server.
            .max_allowed_packet(Some(1 << 30))
            .wait_timeout(Some(30))
            .connect_attribute("program_name", "distlock");
        let time = target.connect_timeout;
        let attempt = async |host: &Host| {
            if let Some(path) = socket {
                return self.log_in(options.clone().socket(Some(path)), None, format!("MySQL at {path}")).await;
            }
            let server = format!("MySQL at {host}");
            let unknown = |error| StoreError::transient(format!("{server} can't be found: {error}"));
            let addresses = resolve((host.name.as_str(), host.port)).await.map_err(unknown)?;
            let options = options.clone().ip_or_hostname(&host.name).tcp_port(host.port);
            let attempt = |address: SocketAddr| {
                let options = options.clone().resolved_ips::<[IpAddr; 1]>(Some([address.ip()]));
                self.log_in(options, target.tls.as_ref(), server.clone())
            };
            first_of(addresses, time, StoreError::is_permanent, attempt).await.map_err(StoreError::of_all)
        };
        let hosts =
            first_of(target.hosts.iter().collect(), time, StoreError::is_permanent, |host| Box::pin(attempt(host)));
        let silent = || Err(vec![StoreError::transient(format!("{target} did not answer within {time:?}"))]);
        handshake(time, hosts).await.unwrap_or_else(silent).map_err(|errors| StoreError::of_all(errors).nothing_done())
    }

    async fn log_in(&self, options: OptsBuilder, tls: Option<&Tls>, server: String) -> Reply<Connection> {
        let tls = tls.filter(|_| !self.without_tls.lock().contains(&server));
        // The plugin for access tokens sends them as they are, so it needs a server that has proved who it is.
        let is_verified = tls.is_some_and(|tls| tls.trust != Trust::Anybody);
        let encrypted = options.clone().ssl_opts(tls.map(ssl_options)).enable_cleartext_plugin(is_verified);
        let client = match Conn::new(encrypted).await {
            Err(Error::Driver(DriverError::NoClientSslFlagFromServer)) if self.address.is_tls_optional => {
                self.without_tls.lock().insert(server.clone());
                Conn::new(options).await
            }
            client => client,
        };
        let failed = |error| explain(error, &server);
        let mut client = client.inspect_err(|_| _ = self.without_tls.lock().remove(&server)).map_err(failed)?;
        let answers = client.query_iter(format!("SELECT {IS_READ_ONLY}; {SESSION}")).await.map_err(failed)?;
        let is_read_only = answers.collect_and_drop::<mysql_async::Row>().await.map_err(failed)?;
        if is_read_only.first().and_then(|row| row.get_opt(0)?.ok()) != Some(false) {
            return Err(read_only(&server));
        }
        Ok(Connection { client, server, was_used: false })
    }
}

fn ssl_options(tls: &Tls) -> SslOpts {
    // The driver would panic if rustls had no default.
    provider();
    let certificates = tls.certificates();
    let roots = match certificates.roots {
        Some(roots) => vec![roots.text.into()],
        None if tls.trust == Trust::Anybody => Vec::new(),
        None => rustls_native_certs::load_native_certs().certs.iter().map(|root| root.to_vec().into()).collect(),
    };
    let identity = certificates.client.map(|(chain, key)| ClientIdentity::new(chain.text.into(), key.text.into()));
    SslOpts::default()
        .with_disable_built_in_roots(!roots.is_empty())
        .with_root_certs(roots)
        .with_client_identity(identity)
        .with_danger_accept_invalid_certs(tls.trust == Trust::Anybody)
}
