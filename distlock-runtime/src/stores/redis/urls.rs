//! Reads URLs: what to connect to, and how.

pub(super) mod cluster;
mod normal;
mod parts;
pub(super) mod redlock;
mod sentinel;

use std::sync::Arc;

use redis::IntoConnectionInfo;

pub(super) use self::normal::normal;
use self::parts::Parts;
use super::transport::client::settled;
use super::transport::connector::Target;
use crate::LockError;
use crate::error::invalid;
use crate::stores::certificates::Certificates;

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

/// The server or the service that a URL names.
pub(super) fn target(url: &str, certificates: &Certificates) -> Result<Target, LockError> {
    let scheme = check_scheme(url)?;
    if let Some(scheme) = scheme.strip_suffix("-sentinel") {
        return Ok(Target::Service(Arc::new(sentinel::service(url, scheme, certificates)?)));
    }
    if !scheme.contains("unix") {
        check_parts(&Parts::of(url))?;
    }
    let info = url.into_connection_info().map_err(|error| {
        let form = "it has the form `redis://[user:password@]host[:port][/db]`";
        invalid("url", format!("{form}, and can't be read otherwise: {error}"))
    })?;
    let client = certificates.client(settled(info, url.contains("protocol=")))?;
    Ok(Target::Server(Arc::new(client)))
}

/// Refuses parts that would be ignored, or that belong to another scheme.
fn check_parts(parts: &Parts<'_>) -> Result<(), LockError> {
    if !parts.name.is_empty() {
        return Err(invalid("url", "a name (`#..`) is for `redis-sentinel://`, where it is that of the service"));
    }
    if parts.hosts.contains(',') {
        let several = "`redis-sentinel://`, `redis-cluster://` and `redlock://`";
        return Err(invalid("url", format!("several hosts are for {several}")));
    }
    match parts.query.strip_prefix('?') {
        None | Some("") => Ok(()),
        Some(query) if query.split('&').all(|part| part.starts_with("protocol=")) => Ok(()),
        Some(_) => Err(invalid("url", "its query may only be `?protocol=resp2` or `?protocol=resp3`")),
    }
}

/// The scheme, if we know it.
pub(super) fn check_scheme(url: &str) -> Result<String, LockError> {
    let scheme = url.split_once("://").map_or("", |(scheme, _)| scheme).to_ascii_lowercase();
    if scheme == "redlock" || !SCHEMES.contains(&scheme.as_str()) {
        // The error doesn't quote the URL, because it may have a password.
        return Err(invalid(
            "url",
            "that of a Redis server must begin with `redis://`, `rediss://` or `redis+unix://`",
        ));
    }
    if scheme.starts_with("rediss") && !cfg!(feature = "tls") {
        return Err(invalid("url", format!("`{scheme}://` needs the feature `tls` of distlock")));
    }
    Ok(scheme)
}
