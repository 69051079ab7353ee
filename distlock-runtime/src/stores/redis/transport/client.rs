//! Makes clients of the `redis` crate. All their connections have the same settings.

use std::time::Duration;

#[cfg(feature = "tls")]
use redis::ConnectionAddr;
use redis::io::tcp::socket2::TcpKeepalive;
use redis::{Client, ConnectionInfo, ProtocolVersion, RedisError};

use crate::LockError;
use crate::error::invalid;
use crate::stores::{Certificates, Credentials};

impl Certificates {
    /// Makes a client whose connections send without delay and notice their end. The defaults of the `redis` crate leave Nagle's algorithm on,
    /// and notice a dead server only after minutes.
    pub(crate) fn client(&self, info: ConnectionInfo) -> Result<Client, LockError> {
        let mut tcp = info.tcp_settings().clone().set_nodelay(true);
        if tcp.keepalive().is_none() {
            let keepalive =
                TcpKeepalive::new().with_time(Duration::from_secs(15)).with_interval(Duration::from_secs(5));
            tcp = tcp.set_keepalive(keepalive);
        }
        #[cfg(target_os = "linux")]
        if tcp.user_timeout().is_none() {
            tcp = tcp.set_user_timeout(Duration::from_secs(20));
        }
        self.open(info.set_tcp_settings(tcp))
    }

    #[cfg(not(feature = "tls"))]
    fn open(&self, info: ConnectionInfo) -> Result<Client, LockError> {
        self.none_for("distlock was built without its feature `tls`")?;
        Client::open(info).map_err(|error| unusable(&error))
    }

    #[cfg(feature = "tls")]
    fn open(&self, info: ConnectionInfo) -> Result<Client, LockError> {
        if matches!(info.addr(), ConnectionAddr::TcpTls { .. }) {
            // Without a provider, rustls panics. An error means that the application has installed one, and that one stays.
            #[allow(deprecated, reason = "newer versions of rustls prefer another provider")]
            let _ = rustls::crypto::ring::default_provider().install_default();
        } else {
            self.none_for("the URL asks for no TLS")?;
        }
        if self.option().is_none() {
            return Client::open(info).map_err(|error| unusable(&error));
        }
        self.check()?;
        let client_tls =
            self.client.clone().map(|(client_cert, client_key)| redis::ClientTlsConfig { client_cert, client_key });
        let certificates = redis::TlsCertificates { client_tls, root_cert: self.roots.clone() };
        Client::build_with_tls(info, certificates).map_err(|error| unusable(&error))
    }
}

/// Adds the name of our library, and the protocol if the URL doesn't name one.
pub(crate) fn settled(info: ConnectionInfo, has_protocol: bool) -> ConnectionInfo {
    let mut settings = info.redis_settings().clone().set_lib_name("distlock", env!("CARGO_PKG_VERSION"));
    if !has_protocol {
        settings = settings.set_protocol(ProtocolVersion::RESP3);
    }
    info.set_redis_settings(settings)
}

/// The same client with the login of the application's callback.
pub(crate) fn with_login(client: &Client, login: Option<&Credentials>) -> Result<Client, RedisError> {
    let Some(Credentials { user, password }) = login else { return Ok(client.clone()) };
    let info = client.get_connection_info();
    let mut settings = info.redis_settings().clone().set_password(password);
    if let Some(user) = user {
        settings = settings.set_username(user);
    }
    Client::open(info.clone().set_redis_settings(settings))
}

fn unusable(error: &RedisError) -> LockError {
    // Such errors quote no secrets, at most a host or a parameter of the query.
    invalid("url", error.to_string())
}
