//! The ZooKeeper store, a client that implements `Service` for the algorithm in `coordination`.
//!
//! A node is an ephemeral sequential znode under `<root>/<key>`, the same layout that Curator's
//! `InterProcessMutex` uses. All of a store's nodes belong to one session, and are deleted when
//! that session ends.
//!
//! `connect` moves the session between servers, and `liveness` computes how long the session is
//! guaranteed to last. `nodes` and `results` send the requests.

mod service;
mod operator;
mod nodes;
mod results;
mod batches;
mod session;
mod connect;
mod liveness;
mod layout;
mod errors;

use std::sync::Arc;
use std::time::Duration;

use self::connect::Ensemble;
use self::layout::Layout;
use self::service::ZooKeeper;
use super::config::Setting::{ConnectTimeout, Credentials, PoolSize, Prefix, Tls};
use super::config::StoreConfig;
use super::coordination::CoordinatedStore;
use super::net::target::{Parsed, Target};
use super::net::url::{Host, decoded};
use crate::store::Store;
use crate::types::advice::Advice;
use crate::types::error::{LockError, invalid};

const PORT: u16 = 2181;

/// The URL parameters that only this store has.
const PARAMETERS: &[&str] = &["session_timeout", "auth"];

/// The default session timeout in seconds. This is the maximum that a server with default settings
/// allows.
const SESSION_TIMEOUT: u64 = 40;

/// Creates the store. Nothing is sent before the store is used.
pub(super) fn open(config: &StoreConfig) -> Result<Arc<dyn Store>, LockError> {
    config.check(
        "ZooKeeper",
        &[Prefix, ConnectTimeout, Tls, Credentials],
        &[PoolSize],
    )?;

    let ensemble = read(config)?;
    Ok(Arc::new(CoordinatedStore::new(
        ensemble.target.to_string(),
        ZooKeeper::new(ensemble),
        config.command_timeout(),
    )))
}

/// Parses the URL and the settings.
fn read(config: &StoreConfig) -> Result<Ensemble, LockError> {
    let url = config.url();
    let parsed = Parsed::new(url, PARAMETERS)?;

    let is_tls = url.to_ascii_lowercase().starts_with("zookeepers:");
    if is_tls && !cfg!(feature = "zookeeper-tls") {
        return Err(invalid(
            "url",
            "`zookeepers://` requires distlock's `zookeeper-tls` Cargo feature",
        ));
    }

    let (hosts, root) = parsed
        .location
        .split_once('/')
        .unwrap_or((&parsed.location, ""));
    if root.contains(',') {
        return Err(invalid(
            "url",
            "specify the path only once, after the last server, as in `h1,h2,h3/path`",
        ));
    }

    super::input::check_path(root)?;
    let layout = match config.optional_prefix()? {
        None => Layout::new(&decoded(root)?)?,
        Some(prefix) if root.is_empty() => Layout::new(prefix.trim_start_matches('/'))?,
        Some(_) => {
            return Err(invalid(
                "url",
                "the URL has a path and a prefix is set too, but both name ZooKeeper's root node; \
                 remove the one that doesn't hold your data. If a program has already stored data \
                 with both, keep the path, and remove the prefix everywhere (the URL, the builder \
                 or flag, the configuration file and `DISTLOCK_STORE_PREFIX`)",
            ));
        }
    };

    // A value that can't be parsed becomes 0, which the range check below rejects.
    let seconds = parsed
        .parameters
        .get("session_timeout")
        .map_or(SESSION_TIMEOUT, |text| {
            text.trim_end_matches('s').parse().unwrap_or(0)
        });
    // The session timeout must exceed the ttl by `liveness::MARGIN`, so 5 s would be too short for
    // any lock.
    if !(6..=100_000).contains(&seconds) {
        return Err(invalid(
            "url",
            "`session_timeout` must be between 6 and 100000 seconds",
        ));
    }

    let uses_sasl = match parsed.parameters.get("auth").map(String::as_str) {
        None | Some("digest") => false,
        Some("sasl") if parsed.login.is_some() || config.credentials.0.is_some() => true,
        Some("sasl") => {
            return Err(invalid(
                "url",
                "`auth=sasl` requires a username and password; add `user:password@` to the URL, \
                 or use the `credentials` callback",
            ));
        }
        Some(_) => return Err(invalid("url", "`auth` must be `digest` or `sasl`")),
    };

    let target = Target::new(
        "ZooKeeper",
        Host::list(hosts, PORT)?,
        is_tls.then_some(&[]),
        &parsed,
        config,
    )?;
    if is_tls && config.certificates.roots.is_none() {
        return Err(invalid(
            "url",
            format!(
                "`zookeepers://` requires a CA certificate to verify the server; add `?cacert=` to \
             the URL, or use {}",
                Advice::RootCertificates
            ),
        ));
    }

    Ok(Ensemble::new(
        target,
        layout,
        Duration::from_secs(seconds),
        uses_sasl,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_parsed_as_connect_strings() {
        for (url, expected) in [
            ("zookeeper://a", "ZooKeeper at a:2181 /distlock 40s"),
            (
                "ZooKeeper://a:1,b/shop/locks/?session_timeout=90s",
                "ZooKeeper at a:1,b:2181 /shop/locks 90s",
            ),
            ("zookeeper://a?prefix=shop:", "a:2181 /shop: "),
            ("zookeeper://a/x?prefix=y", "remove the one that"),
            ("zookeeper://a/x//y", "the ZooKeeper path"),
            ("zookeeper://a/..", "the ZooKeeper path"),
            ("zookeeper://a/x,b/x", "after the last server"),
            ("zookeeper://a?auth=sasl", "`user:password@`"),
            ("zookeeper://a?session_timeout=5", "between 6"),
            ("zookeeper://a?session_timeout=1m", "between 6"),
            ("zookeeper://a?auth=kerberos", "`digest` or `sasl`"),
            ("zookeeper://a?cacert=Cargo.toml", "`zookeepers://`"),
        ] {
            let read = StoreConfig::of(url).and_then(|config| read(&config));
            let text =
                read.map(|it| format!("{} {} {:?}", it.target, it.layout.root, it.session_timeout));
            let text = text.unwrap_or_else(|error| error.to_string());
            assert!(text.contains(expected), "{url}: {text}");
        }
    }
}
