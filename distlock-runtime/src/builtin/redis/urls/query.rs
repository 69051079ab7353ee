//! Parses a URL's query parameters.

use percent_encoding::percent_decode_str;
use redis::RedisConnectionInfo;

use super::bad_url;
use crate::LockError;

use crate::builtin::net::url::Url;

/// The parameters that have an effect on a Unix socket, all of which the `redis` crate reads.
const USED_BY_SOCKET: &[&str] = &["protocol", "db", "user", "pass"];

/// Tuning parameters for other clients, which we ignore. None of them affects the choice of server,
/// the login or the encryption.
const HARMLESS: &[&str] = &[
    "client_name",
    "decode_responses",
    "dial_timeout",
    "encoding",
    "family",
    "health_check_interval",
    "max_connections",
    "max_retries",
    "pool_size",
    "read_timeout",
    "retry_on_timeout",
    "socket_connect_timeout",
    "socket_keepalive",
    "socket_timeout",
    "timeout",
    "write_timeout",
];

/// The error for a URL that turns the verification of certificates off.
pub(super) const INSECURE: &str = "certificate verification can't be disabled in the URL; trust \
    the server's CA with `?cacert=`, or enable the `redis` crate's `tls-rustls-insecure` \
    feature and pass your own client to `redis_client`";

/// Rejects an unknown parameter in the URL of a Unix socket, which the `redis` crate would ignore.
pub(super) fn check_socket(url: &Url<'_>) -> Result<(), LockError> {
    let is_known = |name| USED_BY_SOCKET.contains(&name) || HARMLESS.contains(&name);
    if url.parameters().all(|parameter| is_known(parameter.name)) {
        return Ok(());
    }
    bad_url(
        "the URL of a Unix socket has a parameter other than `db`, `user`, `pass`, `protocol`, \
         `prefix`, `keys` and `skip_check`, which must be in lowercase; if a program has already \
         stored data with this URL, remove the parameter to open the same data",
    )
}

/// The parameters that have an effect.
pub(super) struct Query {
    /// `?protocol=..`, or empty.
    pub(super) protocol: String,
    pub(super) sentinel_login: RedisConnectionInfo,
}

impl Query {
    /// Parses the parameters. Fails if a parameter is unknown or contradicts the scheme.
    pub(super) fn read(
        url: &Url<'_>,
        has_tls: bool,
        has_sentinels: bool,
    ) -> Result<Query, LockError> {
        let mut protocol = String::new();
        let mut user = None;
        let mut password = None;
        for parameter in url.parameters() {
            let wrong = |why: &str| bad_url(format!("the `{}` parameter {why}", parameter.name));
            match (
                parameter.name,
                parameter.value.to_ascii_lowercase().as_str(),
            ) {
                ("protocol", value @ ("2" | "resp2" | "3" | "resp3")) => {
                    protocol = format!("?protocol={value}");
                }
                ("protocol", _) => return wrong("must be `resp2` or `resp3`"),
                (name @ ("sentinel_user" | "sentinel_password"), _) if has_sentinels => {
                    let slot = if name == "sentinel_user" {
                        &mut user
                    } else {
                        &mut password
                    };
                    let value = percent_decode_str(&parameter.value.replace('+', " "))
                        .decode_utf8_lossy()
                        .into_owned();
                    if value.is_empty() || slot.replace(value).is_some() {
                        return wrong("is empty or appears more than once");
                    }
                }
                ("ssl" | "tls" | "ssl_cert_reqs", "true" | "required" | "cert_required") => {
                    if !has_tls {
                        return wrong("requests TLS, so the URL must begin with `rediss://`");
                    }
                }
                ("ssl_cert_reqs", "none" | "cert_none") => return bad_url(INSECURE),
                (name, _) if HARMLESS.contains(&name) => {}
                _ => return Err(parameter.unsupported()),
            }
        }

        // All sentinels speak RESP2, which is enough for our queries. Don't send them our library
        // name, because that would require an extra ACL permission.
        let login = RedisConnectionInfo::default().set_skip_set_lib_name();
        let sentinel_login = match (user, password) {
            (None, None) => login,
            (None, Some(password)) => login.set_password(password),
            (Some(user), Some(password)) => login.set_username(user).set_password(password),
            (Some(_), None) => {
                return bad_url("`sentinel_user` is set without a `sentinel_password`");
            }
        };

        Ok(Query {
            protocol,
            sentinel_login,
        })
    }
}
