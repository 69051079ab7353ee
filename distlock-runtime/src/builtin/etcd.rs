//! The etcd store, a gRPC client that implements `Service` for the algorithm in `coordination`.
//!
//! A node is the etcd key `<prefix><key>/<name>`, the same layout that `etcdctl lock` uses.
//!
//! `service` translates each request into the operations of a transaction, and `leases` gives the
//! written keys an expiry. `sender` and `batches` merge the operations of many callers, and
//! `client` sends them. `empty_leases` revokes leases that outlive their keys.

mod service;
mod rights;
mod diagnose;
mod layout;
mod batches;
mod sender;
mod leases;
mod empty_leases;
mod client;
mod messages;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use tokio::runtime::Handle;
use tokio::sync::mpsc;

use self::batches::Queued;
use self::client::{MemberConnection, link};
use self::layout::Layout;
use self::leases::{Class, SharedLease};
use self::sender::TxnPart;
use super::config::Setting::{ConnectTimeout, Credentials, PoolSize, Prefix, Tls};
use super::config::{PREFIX, StoreConfig};
use super::coordination::CoordinatedStore;
use super::downloads::Downloads;
use super::net::link::Link;
use super::net::target::{Parsed, Target};
use super::net::url::Host;
use super::sweeping::Sweeping;
use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::base::task::IoThread;
use crate::store::Store;
use crate::types::error::{LockError, invalid};

const PORT: u16 = 2379;

/// The etcd implementation of `Service`. Its methods run on the callers' tasks.
struct Etcd {
    client: Arc<Client>,
    layout: Layout,
    /// The queue of renewals that don't save a result. It has its own sender task, so that other
    /// requests can't delay these renewals.
    renewals: mpsc::UnboundedSender<Queued<TxnPart>>,
    /// The queue of all other batched requests.
    others: mpsc::UnboundedSender<Queued<TxnPart>>,
    downloads: Downloads,
    sweeping: Sweeping,
    /// Whether the etcd user is known to have permission to save a result for any key.
    may_save: AtomicBool,
    /// The thread that drives the connection, the sender tasks and the requests for new leases.
    _thread: IoThread,
}

/// The state that the callers share with the tasks on the store's thread.
struct Client {
    target: Arc<Target>,
    layout: Layout,
    link: Link<MemberConnection>,
    /// The runtime of the store's thread.
    runtime: Handle,
    /// The newest etcd lease of each `Class`, cached so that later keys can share it.
    leases: Mutex<HashMap<Class, SharedLease>>,
    /// The IDs of this process's recent leases that it will revoke once their keys are gone.
    own_leases: Mutex<HashSet<i64>>,
    /// When a batched transaction last ended without a reply.
    last_unanswered: Mutex<Time>,
}

/// Creates the store. Nothing is sent before the store is used.
pub(super) fn open(config: &StoreConfig) -> Result<Arc<dyn Store>, LockError> {
    config.check(
        "etcd",
        &[Prefix, ConnectTimeout, Tls, Credentials],
        &[PoolSize],
    )?;

    let target = Arc::new(read(config)?);
    let layout = Layout {
        prefix: config.prefix().unwrap_or(PREFIX).to_owned(),
    };

    let thread = IoThread::start("distlock-etcd")
        .map_err(|error| LockError::no_thread("the store", &error))?;
    let runtime = thread.runtime.clone();
    let link = link(target.clone(), layout.clone(), runtime.clone());

    let client = Arc::new(Client {
        target,
        layout: layout.clone(),
        link,
        runtime,
        leases: Mutex::default(),
        own_leases: Mutex::default(),
        last_unanswered: Mutex::default(),
    });

    let start_sender = || {
        let (requests, queue) = mpsc::unbounded_channel();
        client.runtime.spawn(client.clone().send_queued(queue));
        requests
    };
    let etcd = Etcd {
        renewals: start_sender(),
        others: start_sender(),
        may_save: (!client.target.has_identity).into(),
        client,
        layout,
        downloads: Downloads::default(),
        sweeping: Sweeping::default(),
        _thread: thread,
    };

    Ok(Arc::new(CoordinatedStore::new(
        etcd.client.target.to_string(),
        etcd,
        config.command_timeout(),
    )))
}

/// Parses the URL and the settings into the servers to connect to.
fn read(config: &StoreConfig) -> Result<Target, LockError> {
    let url = config.url();
    let parsed = Parsed::new(url, &[])?;

    // Accept a pasted `ETCDCTL_ENDPOINTS`, which has a scheme before each host.
    let is_tls = url.to_ascii_lowercase().starts_with("etcds:")
        || parsed.location.to_ascii_lowercase().contains("https://");
    let hosts = parsed
        .location
        .to_ascii_lowercase()
        .replace("https://", "")
        .replace("http://", "")
        .replace("/,", ",");
    let hosts = hosts.trim_end_matches('/');
    if hosts.contains('/') {
        return Err(invalid(
            "url",
            "an etcd URL can't have a path; use `?prefix=` to choose where the keys are stored",
        ));
    }

    Target::new(
        "etcd",
        Host::list(hosts, PORT)?,
        is_tls.then_some(&["h2"]),
        &parsed,
        config,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_url_forms_are_parsed() {
        for (url, expected) in [
            ("etcd://a", "etcd at a:2379 false lock:"),
            (
                "etcd://a?prefix=/env%3Dprod/",
                "etcd at a:2379 false /env=prod/",
            ),
            (
                "ETCDS://u:p@a:1,b/?prefix=%2Flocks/",
                "etcd at a:1,b:2379 true /locks/",
            ),
            (
                "etcd://http://a:1/,http://b:2",
                "etcd at a:1,b:2 false lock:",
            ),
            (
                "etcd://http://a:1, HTTPS://b:2?prefix=",
                "etcd at a:1,b:2 true ",
            ),
        ] {
            let config = StoreConfig::of(url).unwrap();
            let target = read(&config).unwrap();
            assert_eq!(
                format!(
                    "{target} {} {}",
                    target.tls.is_some(),
                    config.prefix().unwrap_or(PREFIX)
                ),
                expected
            );
        }
    }

    #[test]
    fn url_errors_explain_the_fix() {
        for (url, expected) in [
            ("etcd://a/locks", "`?prefix=`"),
            ("etcd://a?timeout=1", "`timeout`"),
            (
                "etcds://a?cacert=/missing",
                "failed to read the file `/missing` specified by `cacert`",
            ),
            ("etcds://a?cacert=/dev/zero", "size limit of 4 MiB"),
            ("etcd://a?prefix=a?cacert=b", "`prefix` is ambiguous"),
            ("etcds://a?cert=Cargo.toml", "must be used together"),
            ("etcd://a?cacert=Cargo.toml", "`etcds://`"),
            ("etcds://a?cacert=Cargo.toml", "no certificate"),
        ] {
            let error = StoreConfig::of(url)
                .and_then(|config| read(&config))
                .err()
                .unwrap()
                .to_string();
            assert!(error.contains(expected), "{url}: {error}");
        }
    }
}
