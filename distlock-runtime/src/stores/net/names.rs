//! Notices when a host name has moved away from the address of an open connection.
//!
//! New processes follow a changed DNS record at once. If an old process kept its connection, the
//! two would grant locks on different servers. So a thread of the store looks up each name every
//! [`PERIOD`]. A name has *moved* from an address if both hold:
//!
//! 1. Several lookups in a row succeed, and none has the address. So a resolver that is down moves
//!    nothing, and answers that rotate seldom do.
//! 2. One of the name's new addresses accepts a connection.
//!
//! The store then opens new connections, and lets the requests on the old ones finish. If the new
//! address leads to the same server, that costs no lock.

use std::collections::HashMap;
use std::future::pending;
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;
use tracing::{debug, info};

use super::dial::resolve;
use crate::sync::{Mutex, when};

/// The interval between two lookups of a name.
pub(crate) const PERIOD: Duration = Duration::from_secs(5);

/// The number of answers in a row that must lack an address.
pub(crate) const LOOKUPS: usize = 3;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The connections that may use each address of a host name.
type Peers = Mutex<HashMap<(String, SocketAddr), Vec<Weak<Moved>>>>;

/// The host names that one store is connected to.
#[derive(Default)]
pub(crate) struct Names {
    peers: Arc<Peers>,
    /// Set once the thread runs. Dropping this ends the thread.
    thread: Mutex<Option<Sender<()>>>,
}

/// Tells a connection whether its host name has moved. The default never moves.
#[derive(Clone, Default)]
pub(crate) struct NameWatch(Option<Arc<Moved>>);

#[derive(Default)]
struct Moved {
    is_set: AtomicBool,
    notify: Notify,
}

impl Names {
    /// Watches a connection to `address`, which `host` has resolved to.
    pub(crate) fn watch(&self, host: &str, address: SocketAddr) -> NameWatch {
        self.watch_any(host, &[address])
    }

    /// Watches a connection whose library doesn't tell which of the host's addresses it uses.
    pub(crate) async fn watch_all(&self, host: &str, port: u16) -> NameWatch {
        if !may_move(host) {
            return NameWatch::default();
        }
        match timeout(PERIOD, resolve((host, port))).await {
            Ok(Ok(addresses)) => self.watch_any(host, &addresses),
            _ => NameWatch::default(),
        }
    }

    /// The name counts as moved when it has left any of `addresses`.
    fn watch_any(&self, host: &str, addresses: &[SocketAddr]) -> NameWatch {
        if !may_move(host) {
            return NameWatch::default();
        }
        self.start_thread();
        let moved = Arc::default();
        let mut peers = self.peers.lock();
        for address in addresses {
            let connections = peers.entry((host.to_owned(), *address)).or_default();
            connections.push(Arc::downgrade(&moved));
        }
        NameWatch(Some(moved))
    }

    /// A lookup may block for long. On a runtime's blocking pool, it would delay the end of that
    /// runtime.
    fn start_thread(&self) {
        let mut running = self.thread.lock();
        if running.is_some() {
            return;
        }
        let (alive, dropped) = channel();
        let peers = self.peers.clone();
        let watch = move || {
            while dropped.recv_timeout(PERIOD) == Err(RecvTimeoutError::Timeout) {
                check(&peers);
            }
        };
        let builder = thread::Builder::new().name("distlock-names".to_owned());
        match builder.spawn(watch) {
            Ok(_) => *running = Some(alive),
            // The next connection tries again.
            Err(error) => debug!(target: "distlock", %error, "host names aren't watched"),
        }
    }
}

impl NameWatch {
    pub(crate) fn has_moved(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|moved| moved.is_set.load(Ordering::Relaxed))
    }

    /// Waits until the name has moved.
    pub(crate) async fn moved(&self) {
        match &self.0 {
            Some(moved) => when(&moved.notify, || self.has_moved().then_some(())).await,
            None => pending().await,
        }
    }
}

/// Returns whether `host` is a name whose addresses can change.
pub(crate) fn may_move(host: &str) -> bool {
    host != "localhost" && host.parse::<IpAddr>().is_err()
}

/// Tells the connections to each address that their name has left.
fn check(peers: &Peers) {
    peers.lock().retain(|_, connections| {
        connections.retain(|moved| moved.strong_count() > 0);
        !connections.is_empty()
    });
    let watched: Vec<_> = peers.lock().keys().cloned().collect();
    for peer in watched {
        let (host, from) = &peer;
        let Some(to) = new_address(host, *from) else {
            continue;
        };
        info!(target: "distlock", host, %from, %to, "the store's name has moved; following it");
        let connections = peers.lock().remove(&peer).unwrap_or_default();
        for moved in connections.iter().filter_map(Weak::upgrade) {
            moved.is_set.store(true, Ordering::Relaxed);
            moved.notify.notify_waiters();
        }
    }
}

/// Returns the address to which `host` has moved from `old`, if it has.
fn new_address(host: &str, old: SocketAddr) -> Option<SocketAddr> {
    let mut addresses = Vec::new();
    for _ in 0..LOOKUPS {
        addresses = (host, old.port()).to_socket_addrs().ok()?.collect();
        if addresses.iter().any(|address| address.ip() == old.ip()) {
            return None;
        }
    }
    let accepts =
        |address: &SocketAddr| TcpStream::connect_timeout(address, CONNECT_TIMEOUT).is_ok();
    addresses.into_iter().find(accepts)
}
