//! Parses `scheme://[user:password@]host[:port],..[/db][?query][#service]`, including the variants
//! that other clients and providers use.
//!
//! Errors never quote text that could be part of a password. If a password isn't percent-encoded,
//! parts of it may appear anywhere in the URL.

mod query;
#[cfg(test)]
mod tests;

use distlock_duration::unquoted;
use redis::{ConnectionAddr, ConnectionInfo, IntoConnectionInfo, ProtocolVersion};
use tracing::warn;

use self::query::{INSECURE, Query};
use super::topology::redlock::MAX_SERVERS;
use crate::LockError;
use crate::builtin::input;
use crate::builtin::net::url::{ENCODE, Host, Url};
use crate::types::error::invalid;

pub(crate) const SCHEMES: &[&str] = &[
    "redis",
    "rediss",
    "redis+unix",
    "unix",
    "redis-sentinel",
    "rediss-sentinel",
    "redis-cluster",
    "rediss-cluster",
    "redlock",
    "valkey",
    "valkeys",
    "valkey+unix",
];

/// The servers that a URL names.
pub(super) enum Deployment {
    One(ConnectionInfo),
    /// A Sentinel service. `primary` has the settings for the primary, and its address is ignored.
    Service {
        name: String,
        sentinels: Vec<ConnectionInfo>,
        primary: ConnectionInfo,
    },
    /// A cluster. `template` has the settings for all nodes, and its address is ignored.
    Cluster {
        seeds: Vec<Host>,
        template: ConnectionInfo,
    },
    Redlock(Vec<ConnectionInfo>),
}

/// The topology that the scheme of a URL names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SchemeTopology {
    Standalone,
    Sentinel,
    Cluster,
    Redlock,
}

/// Parses a URL with one of the [`SCHEMES`].
pub(super) fn parse(text: &str) -> Result<Deployment, LockError> {
    let mut url = Url::split(text);
    let scheme = scheme(url.scheme)?;
    if scheme.ends_with("unix") {
        query::check_socket(&url)?;
        return Ok(Deployment::One(info(
            &text.replacen(url.scheme, &scheme, 1),
            text.contains("protocol="),
        )?));
    }

    let (transport, topology) = split_scheme(&scheme);
    let has_sentinels = topology == SchemeTopology::Sentinel;
    let service = split_off_service(&mut url, topology)?;
    let query = Query::read(&url, transport == "rediss", has_sentinels)?;

    let (hosts, path) = url
        .location
        .split_at(url.location.find('/').unwrap_or(url.location.len()));
    let login = url.credentials.map_or_default(encode_login);

    // The `redis` crate validates the login, the host and the database.
    let server = |host: &dyn std::fmt::Display| {
        info(
            &format!("{transport}://{login}{host}{path}{}", query.protocol),
            !query.protocol.is_empty(),
        )
    };

    if topology == SchemeTopology::Standalone {
        if hosts.contains(',') {
            return bad_url(
                "a URL with several hosts must use `redis-sentinel://`, `redis-cluster://` or \
                 `redlock://`",
            );
        }
        return Ok(Deployment::One(server(&hosts)?));
    }

    let hosts = several_hosts(hosts, &login, if has_sentinels { 26379 } else { 6379 })?;
    let first = || server(&hosts.first().map_or_default(Host::to_string));
    match topology {
        SchemeTopology::Sentinel => {
            let sentinel = |host| {
                Ok(info(
                    &format!("{transport}://{host}"),
                    /* has_protocol */ true,
                )?
                .set_redis_settings(query.sentinel_login.clone()))
            };
            let sentinels = hosts
                .iter()
                .map(sentinel)
                .collect::<Result<_, LockError>>()?;

            Ok(Deployment::Service {
                name: service_name(service)?,
                sentinels,
                primary: first()?,
            })
        }
        SchemeTopology::Cluster if !matches!(path, "" | "/" | "/0") => bad_url(
            "Redis Cluster supports only database 0; remove the database number from the \
                URL",
        ),
        SchemeTopology::Cluster => Ok(Deployment::Cluster {
            template: first()?,
            seeds: hosts,
        }),
        // `Standalone` can't occur here, because it was handled above.
        SchemeTopology::Redlock | SchemeTopology::Standalone => quorum(
            hosts
                .iter()
                .map(|host| server(host))
                .collect::<Result<_, _>>()?,
        ),
    }
}

/// Percent-encodes the characters that the `redis` crate would read as the end of the login, and
/// appends `@`.
fn encode_login(login: &str) -> String {
    login
        .replace('/', "%2F")
        .replace('?', "%3F")
        .replace('#', "%23")
        + "@"
}

/// Parses the hosts of a URL that may have several. All of them share one `login`.
fn several_hosts(hosts: &str, login: &str, default_port: u16) -> Result<Vec<Host>, LockError> {
    if login.matches('@').count() > 1 {
        return bad_url(
            "the username and password must appear only once, before the first host; \
            if either contains an `@`, encode it as `%40`",
        );
    }

    let hosts = Host::list(hosts, default_port)?;
    if let Some(number) = repeated(&hosts) {
        return bad_url(format!(
            "host number {number} is a duplicate; list each host only once"
        ));
    }

    Ok(hosts)
}

/// Parses the URLs of a Redlock, with one URL for each server.
pub(super) fn redlock(urls: &[String]) -> Result<Deployment, LockError> {
    let server = |(url, number): (&String, usize)| {
        let url = unquoted(url);
        input::check_url(url)?;

        match parse(url)? {
            Deployment::One(info) => Ok(info),
            _ => Err(invalid(
                "redlock",
                format!(
                    "URL number {number} refers to a group of servers; give each Redlock \
                    server its own URL"
                ),
            )),
        }
    };
    let servers: Vec<_> = urls.iter().zip(1..).map(server).collect::<Result<_, _>>()?;

    let addresses: Vec<_> = servers
        .iter()
        .map(|info| info.addr().to_string().to_ascii_lowercase())
        .collect();
    match repeated(&addresses) {
        Some(number) => Err(invalid(
            "redlock",
            format!("server number {number} is a duplicate; list each Redlock server only once"),
        )),
        None => quorum(servers),
    }
}

fn bad_url<T>(reason: impl Into<String>) -> Result<T, LockError> {
    Err(invalid("url", reason))
}

/// Returns the scheme as `<transport>[-<topology>]`.
fn scheme(given: &str) -> Result<String, LockError> {
    let scheme = given.to_ascii_lowercase();
    if !SCHEMES.contains(&scheme.as_str()) {
        return bad_url("a Redis URL must begin with `redis://`, `rediss://` or `redis+unix://`");
    }

    let scheme = scheme
        .replacen("valkey", "redis", 1)
        .replacen("redlock", "redis-redlock", 1);
    if scheme.starts_with("rediss") && !cfg!(feature = "tls-no-provider") {
        return bad_url(format!("`{scheme}://` requires distlock's `tls` feature"));
    }

    Ok(scheme)
}

/// Splits the output of [`scheme`] into a transport and a topology.
fn split_scheme(scheme: &str) -> (&str, SchemeTopology) {
    match scheme.split_once('-') {
        None => (scheme, SchemeTopology::Standalone),
        Some((transport, "sentinel")) => (transport, SchemeTopology::Sentinel),
        Some((transport, "cluster")) => (transport, SchemeTopology::Cluster),
        Some((transport, _)) => (transport, SchemeTopology::Redlock),
    }
}

/// Removes the `#service` part from the URL, and returns the service name.
fn split_off_service<'a>(
    url: &mut Url<'a>,
    topology: SchemeTopology,
) -> Result<&'a str, LockError> {
    if url.location.contains('@') {
        return bad_url(format!("unexpected `@` after the hosts; {ENCODE}"));
    }
    if url.location.contains('#') && !url.query.is_empty() {
        return bad_url(format!(
            "the query (`?..`) must come before the service name (`#..`); also {ENCODE}"
        ));
    }

    let part = if url.query.is_empty() {
        &mut url.location
    } else {
        &mut url.query
    };
    let (rest, service) = part.split_once('#').unwrap_or((part, ""));
    *part = rest;

    match service {
        // The `redis` crate reads `#insecure` as an option that turns certificate checks off.
        "insecure" if topology == SchemeTopology::Standalone => bad_url(INSECURE),
        _ if service.contains('@') => bad_url(format!("unexpected `@` after the `#`; {ENCODE}")),
        _ if service.is_empty() || topology == SchemeTopology::Sentinel => Ok(service),
        _ => bad_url("a service name (`#..`) is only allowed in a `redis-sentinel://` URL"),
    }
}

/// Validates the name of a Sentinel service.
fn service_name(name: &str) -> Result<String, LockError> {
    if name.is_empty() {
        let form = "`redis-sentinel://[user:password@]host[:port],..[/db]#service`";
        return bad_url(format!(
            "the Sentinel service name is missing; expected {form}"
        ));
    }

    // These are the characters that the Redis documentation allows in a `sentinel monitor` name.
    if !name
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
    {
        return bad_url(
            "the service name after `#` may only contain letters, digits, `.`, `-` and \
            `_`; put all settings before the `#`, as in \
            `redis-sentinel://host?prefix=billing:&protocol=resp2#service`",
        );
    }

    Ok(name.to_owned())
}

/// Parses the URL of one server. Sets our library name, and selects RESP3 unless the URL specifies
/// a protocol.
fn info(url: &str, has_protocol: bool) -> Result<ConnectionInfo, LockError> {
    // The `redis` crate rejects `rediss://` unless the application enabled that crate's TLS
    // support. Parse the URL as `redis://`, and switch to TLS afterwards.
    let plain = url
        .strip_prefix("rediss:")
        .map(|rest| format!("redis:{rest}"));
    let mut info = plain
        .as_deref()
        .unwrap_or(url)
        .into_connection_info()
        .map_err(|error| {
            let form = "expected the form `redis://[user:password@]host[:port][/db]`";
            invalid("url", format!("failed to parse the URL: {error}; {form}"))
        })?;

    if let (Some(_), ConnectionAddr::Tcp(host, port)) = (plain, info.addr().clone()) {
        info = info.set_addr(ConnectionAddr::TcpTls {
            host,
            port,
            insecure: false,
            tls_params: None,
        });
    }

    let mut settings = info
        .redis_settings()
        .clone()
        .set_lib_name("distlock", env!("CARGO_PKG_VERSION"));
    if !has_protocol {
        settings = settings.set_protocol(ProtocolVersion::RESP3);
    }
    Ok(info.set_redis_settings(settings))
}

/// A no-op `set_lib_name` for versions of the `redis` crate before 1.0.5, which don't have that
/// method. With those versions, `CLIENT LIST` shows the crate's name instead of ours. In newer
/// versions, the crate's own method takes precedence.
#[allow(dead_code, reason = "only older versions of `redis` need it")]
trait SetLibName: Sized {
    fn set_lib_name(self, _name: &str, _version: &str) -> Self {
        self
    }
}

impl SetLibName for redis::RedisConnectionInfo {}

/// Returns the 1-based position of the first item that equals an earlier item.
fn repeated<T: PartialEq>(items: &[T]) -> Option<usize> {
    let is_repeated = |(index, item)| items.iter().take(index).any(|earlier| earlier == item);
    Some(items.iter().enumerate().position(is_repeated)? + 1)
}

/// Checks the number of servers of a Redlock.
fn quorum(all: Vec<ConnectionInfo>) -> Result<Deployment, LockError> {
    let servers = all.len();
    if servers < 3 {
        let reason = format!(
            "Redlock needs at least three independent servers to tolerate a failure, but \
                found {servers}; add servers, or use a single server with `redis://`"
        );
        return Err(invalid("redlock", reason));
    }

    if servers > MAX_SERVERS {
        return Err(invalid(
            "redlock",
            format!("Redlock supports at most {MAX_SERVERS} servers"),
        ));
    }

    if servers.is_multiple_of(2) {
        warn!(
            target: "distlock",
            servers,
            "Redlock has an even number of servers; use an odd number, because the extra server \
             doesn't improve fault tolerance"
        );
    }

    Ok(Deployment::Redlock(all))
}
