//! Makes clients of the `redis` crate. All their connections have the same settings.

use redis::{Client, ConnectionAddr, ConnectionInfo, RedisError};

use crate::LockError;
use crate::error::invalid;
use crate::stores::net::dial::keepalive;
use crate::stores::{Certificates, Credentials};

pub(crate) fn is_tls(info: &ConnectionInfo) -> bool {
    matches!(info.addr(), ConnectionAddr::TcpTls { .. })
}

/// Makes a client whose connections send without delay and notice their end. The defaults of the `redis` crate leave Nagle's algorithm on,
/// and notice a dead server only after minutes.
#[cfg_attr(not(feature = "tls"), allow(unused_variables))]
pub(crate) fn client(info: ConnectionInfo, certificates: &Certificates) -> Result<Client, LockError> {
    let mut tcp = info.tcp_settings().clone().set_nodelay(true);
    if tcp.keepalive().is_none() {
        tcp = tcp.set_keepalive(keepalive());
    }
    #[cfg(target_os = "linux")]
    if tcp.user_timeout().is_none() {
        tcp = tcp.set_user_timeout(std::time::Duration::from_secs(20));
    }
    let info = info.set_tcp_settings(tcp);
    #[cfg(feature = "tls")]
    if is_tls(&info) {
        crate::stores::net::tls::provider();
    }
    // The crate connects by itself if it has compiled-in roots that the system lacks.
    #[cfg(feature = "tls")]
    if let (None, Some((certificate, key))) = (&certificates.roots, &certificates.client) {
        let client_tls =
            Some(redis::ClientTlsConfig { client_cert: certificate.text.clone(), client_key: key.text.clone() });
        return Client::build_with_tls(info, redis::TlsCertificates { client_tls, root_cert: None })
            .map_err(|error| unusable(&error));
    }
    Client::open(info).map_err(|error| unusable(&error))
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
