//! Switches to a new server when a host name stops resolving to the address that we are connected
//! to.
//!
//! New processes pick up a changed DNS record immediately. If an older process kept its connection,
//! the two would acquire locks on different servers. However, DNS can't be trusted blindly: for a
//! while after a failover, the name flips between the new primary and the demoted one. A process
//! therefore leaves its current server only if both of these conditions hold:
//!
//! 1. The DNS answer no longer includes that server's address. A resolver outage never causes a
//!    move.
//! 2. One of the name's new addresses passes the store's [`Trial`], which means that it accepts our
//!    login and accepts writes. A replica grants no locks, so if the name points to one, it is safe
//!    to stay. A server that only rejects our login may still grant locks to other processes, so
//!    that case is logged as a warning.
//!
//! One of the store's threads applies this rule to each name every [`PERIOD`]. After a move, the
//! store opens new connections and lets the requests on the old ones finish. If the new address
//! leads to the same server, no locks are lost. [`Names::addresses`] applies the same rule to each
//! additional connection.
//!
//! MySQL implements this rule in its `election` module, which also guards against two writable
//! servers.

use std::collections::HashMap;
use std::future::pending;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use tokio::runtime;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;
use tracing::{debug, info, warn};

use super::dial::{first_of, handshake, may_be_several_servers, resolve};
use crate::base::erased::{boxed, sort_by_key};
use crate::base::sync::{Mutex, when};
use crate::base::task;
use crate::builtin::Result;
use crate::store::{Boxed, Cause, StoreError};

/// The interval between two lookups of a name.
pub(crate) const PERIOD: Duration = Duration::from_secs(5);

/// How many consecutive DNS answers must omit an address before we treat it as removed. One answer
/// isn't enough, because answers may rotate.
pub(crate) const LOOKUPS: usize = 3;

/// Connects to one of a name's addresses, and succeeds if that server accepts our login and accepts
/// writes. The error has the cause `Forbidden` if only our user's permissions prevent the write.
pub(crate) type Trial = Arc<dyn Fn(SocketAddr) -> Boxed<'static, Result<()>> + Send + Sync>;

/// The addresses that are in use, each with its host name.
type Peers = Mutex<HashMap<(String, SocketAddr), Peer>>;

/// The host names that one store is connected to.
#[derive(Default)]
pub(crate) struct Names {
    peers: Arc<Peers>,
    /// Whether the background thread has seen a DNS answer whose addresses may belong to different
    /// servers.
    has_several_servers: Arc<AtomicBool>,
    /// Set once the background thread has started. Dropping the sender stops the thread.
    thread: Mutex<Option<oneshot::Sender<()>>>,
}

/// Tells a connection whether its host name has moved to another address. The default value never
/// reports a move.
///
/// As long as this value exists, the connection's address is treated as in use, so new connections
/// prefer it. Drop the value when the socket closes, because a dead server's address may soon
/// belong to an unrelated server.
#[derive(Clone, Default)]
pub(crate) struct NameWatch(Option<Arc<Moved>>);

/// One address of a host name.
#[derive(Default)]
struct Peer {
    /// The connections that may use the address.
    connections: Vec<Weak<Moved>>,
    /// Whether the background thread's latest check found that the host name has moved to this
    /// address. If so, the address is treated as in use, so that new connections use it even if DNS
    /// flips back to the old address.
    is_destination: bool,
    /// Whether we have already warned that the name has moved from this address to an unusable one.
    has_warned: bool,
}

struct Moved {
    is_set: Arc<AtomicBool>,
    notify: Notify,
    /// Tests the host name's new addresses. This closure owns the store's [`Names`], so the
    /// connection owns the closure to avoid a reference cycle.
    trial: Trial,
}

impl Names {
    /// Resolves a host, and returns the addresses in the order in which a new connection should try
    /// them. `time` is the timeout of that connection.
    pub(crate) async fn addresses(
        &self,
        host: &str,
        port: u16,
        time: Duration,
    ) -> io::Result<Vec<SocketAddr>> {
        let answer = resolve((host, port)).await;
        self.order(host, port, answer, time).await
    }

    /// Like [`addresses`](Self::addresses), but uses the `answer` from a lookup that the caller has
    /// already made.
    pub(crate) async fn order(
        &self,
        host: &str,
        port: u16,
        answer: io::Result<Vec<SocketAddr>>,
        time: Duration,
    ) -> io::Result<Vec<SocketAddr>> {
        let (in_use, trial) = self.in_use(host, port);
        let Some(&old) = in_use.first() else {
            return answer;
        };

        // If the lookup failed, keep the addresses that are in use.
        let mut answer = answer.unwrap_or_default();
        if answer.iter().any(|address| in_use.contains(address)) {
            // Try the addresses that are in use first. We haven't checked that the other addresses
            // accept writes, so they might belong to replicas.
            sort_by_key(&mut answer, |address| !in_use.contains(address));
            return Ok(answer);
        }

        // Spend at most a third of the timeout on testing the new addresses. If the current server
        // has just died, the caller needs time to try every address, and one unresponsive address
        // must not use up that time.
        if let Some(trial) = trial
            && let Ok(Ok(new)) =
                timeout(time / 3, boxed(better_address(&trial, old, &answer))).await
        {
            return Ok(vec![new]);
        }

        Ok([in_use, answer].concat())
    }

    /// Checks that a new connection can use `address`. Fails if we are already connected to another
    /// of the host's addresses, and the server at `address` doesn't pass the store's `Trial`.
    ///
    /// A store must call this method if its handshake doesn't reject replicas. When the current
    /// server is slow, a later entry in [`addresses`](Self::addresses) may reply first, and that
    /// entry could be a replica.
    pub(crate) async fn admit(&self, host: &str, address: SocketAddr) -> Result<()> {
        let (in_use, trial) = self.in_use(host, address.port());
        if let Some((old, trial)) = in_use.first().zip(trial)
            && !in_use.contains(&address)
        {
            boxed(better_address(&trial, *old, &[address])).await?;
        }
        Ok(())
    }

    /// Returns whether any watched name has ever resolved to addresses that may belong to different
    /// servers.
    pub(crate) fn has_several_servers(&self) -> bool {
        self.has_several_servers.load(Ordering::Relaxed)
    }

    /// Returns the host's addresses that are in use, and a `Trial` for testing new addresses. The
    /// `Trial` is taken from any one of the host's connections.
    fn in_use(&self, host: &str, port: u16) -> (Vec<SocketAddr>, Option<Trial>) {
        let mut addresses = Vec::new();
        let mut trial = None;
        for ((name, address), peer) in &*self.peers.lock() {
            if name == host && address.port() == port && peer.is_in_use() {
                addresses.push(*address);
                trial = trial.or_else(|| peer.trial());
            }
        }
        (addresses, trial)
    }

    /// Starts watching `host` for DNS changes on behalf of a connection to `address`.
    pub(crate) fn watch(&self, host: &str, address: SocketAddr, trial: Trial) -> NameWatch {
        self.watch_any(host, &[address], trial)
    }

    /// Watches all of a host's addresses, for a client library that doesn't report which address it
    /// connected to.
    pub(crate) async fn watch_all(&self, host: &str, port: u16, trial: Trial) -> NameWatch {
        if !may_move(host) {
            return NameWatch::default();
        }

        match timeout(PERIOD, resolve((host, port))).await {
            Ok(Ok(addresses)) => self.watch_any(host, &addresses, trial),
            _ => NameWatch::default(),
        }
    }

    /// Returns a watch that treats `host` as moved once any one of `addresses` disappears from its
    /// DNS record.
    fn watch_any(&self, host: &str, addresses: &[SocketAddr], trial: Trial) -> NameWatch {
        if !may_move(host) {
            return NameWatch::default();
        }

        self.start_thread();
        let moved = Arc::new(Moved {
            is_set: Arc::default(),
            notify: Notify::new(),
            trial,
        });

        let mut peers = self.peers.lock();
        for address in addresses {
            let peer = peers.entry((host.to_owned(), *address)).or_default();
            peer.connections.push(Arc::downgrade(&moved));
        }
        NameWatch(Some(moved))
    }

    /// Starts the thread that checks the names, unless it is already running.
    ///
    /// We use a dedicated thread because a lookup may block for a long time, which would delay a
    /// runtime's shutdown if it ran on that runtime's blocking pool. The thread's own runtime keeps
    /// running between rounds, because a trial may leave tasks behind, such as those of a
    /// credentials provider.
    fn start_thread(&self) {
        let mut running = self.thread.lock();
        if running.as_ref().is_some_and(|alive| !alive.is_closed()) {
            return;
        }

        let (alive, mut dropped) = oneshot::channel();
        let (peers, several) = (self.peers.clone(), self.has_several_servers.clone());
        let rounds = boxed(async move {
            while timeout(PERIOD, &mut dropped).await.is_err() {
                task::panics(check_all(&peers, &several)).await;
            }
        });
        let watch = move || match runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(rounds),
            Err(error) => {
                debug!(target: "distlock", %error, "failed to start watching for DNS changes");
            }
        };

        let builder = thread::Builder::new().name("distlock-names".to_owned());
        match builder.spawn(watch) {
            Ok(_) => *running = Some(alive),
            // The next connection will try to start the thread again.
            Err(error) => {
                debug!(target: "distlock", %error, "failed to start watching for DNS changes");
            }
        }
    }
}

impl Peer {
    fn is_in_use(&self) -> bool {
        self.is_destination || self.connections.iter().any(|it| it.strong_count() > 0)
    }

    fn trial(&self) -> Option<Trial> {
        let connection = self.connections.iter().find_map(Weak::upgrade)?;
        Some(connection.trial.clone())
    }
}

impl NameWatch {
    /// Returns a flag that is set when the host name moves to another address. Unlike holding the
    /// `NameWatch`, holding the flag doesn't mark the old address as in use.
    pub(crate) fn flag(&self) -> Arc<AtomicBool> {
        let flag = self.0.as_ref().map(|moved| moved.is_set.clone());
        flag.unwrap_or_default()
    }

    /// Waits until the name has moved.
    pub(crate) async fn moved(&self) {
        let Some(moved) = &self.0 else {
            return pending().await;
        };
        let has_moved = || moved.is_set.load(Ordering::Relaxed).then_some(());
        when(&moved.notify, has_moved).await;
    }
}

/// Returns whether `host` is a name whose addresses can change.
pub(crate) fn may_move(host: &str) -> bool {
    host != "localhost" && host.parse::<IpAddr>().is_err()
}

/// Checks each address that is in use for DNS changes. Sets `several` if a name may lead to several
/// servers.
async fn check_all(peers: &Peers, several: &AtomicBool) {
    let mut watched = Vec::new();
    peers.lock().retain(|key, peer| {
        peer.is_destination = false;
        peer.connections.retain(|moved| moved.strong_count() > 0);
        watched.extend(peer.trial().map(|trial| (key.clone(), trial)));
        peer.is_in_use()
    });

    for (key, trial) in watched {
        check(peers, &key, &trial, several).await;
    }
}

/// Checks one address, and notifies its connections if the host name has moved to another address
/// that passes the trial.
async fn check(peers: &Peers, key: &(String, SocketAddr), trial: &Trial, several: &AtomicBool) {
    let (host, from) = (&key.0, key.1);
    let Some(answer) = answer_without(host, from, several) else {
        if let Some(peer) = peers.lock().get_mut(key) {
            peer.has_warned = false;
        }
        return;
    };

    let found = handshake(PERIOD, boxed(better_address(trial, from, &answer))).await;
    let to = match found
        .unwrap_or_else(|| Err(StoreError::transient("the new server did not answer")))
    {
        Ok(to) => to,
        Err(error) => {
            let had_warned = peers
                .lock()
                .get_mut(key)
                .is_none_or(|peer| std::mem::replace(&mut peer.has_warned, true));
            if !had_warned {
                let text = "the store's host name now resolves to a server that this process \
                    can't use; staying connected to the old server";
                let advice = "if other processes get locks from the new server, a lock can have \
                    two holders: stop writes on the old one, and fix this process's login";
                warn!(target: "distlock", host, %from, %error, advice, "{text}");
            }
            return;
        }
    };

    info!(
        target: "distlock", host, %from, %to,
        "the store's host name now resolves to a different server; switching to that server"
    );
    // Record the new address before notifying the old connections, so that their replacements
    // connect to it.
    let left = {
        let mut peers = peers.lock();
        peers.entry((host.clone(), to)).or_default().is_destination = true;
        peers.remove(key).unwrap_or_default()
    };

    for moved in left.connections.iter().filter_map(Weak::upgrade) {
        moved.is_set.store(true, Ordering::Relaxed);
        moved.notify.notify_waiters();
    }
}

/// Returns the addresses of `host` if `old` is missing from [`LOOKUPS`] consecutive answers.
fn answer_without(host: &str, old: SocketAddr, several: &AtomicBool) -> Option<Vec<SocketAddr>> {
    let mut addresses = Vec::new();
    for _ in 0..LOOKUPS {
        addresses = (host, old.port()).to_socket_addrs().ok()?.collect();
        several.fetch_or(may_be_several_servers(&addresses), Ordering::Relaxed);
        if addresses.iter().any(|address| address.ip() == old.ip()) {
            return None;
        }
    }
    Some(addresses)
}

/// Returns the first address in `answer` that can replace the server at `old`.
async fn better_address(
    trial: &Trial,
    old: SocketAddr,
    answer: &[SocketAddr],
) -> Result<SocketAddr> {
    let attempt = async |new| match trial(new).await {
        // We logged in, but weren't allowed to make the test write. A user who is restricted to
        // certain keys gets this error on every server, so reject the new address only if the same
        // test passes on the old one.
        Err(error) if error.is(Cause::Forbidden) => match timeout(PERIOD / 2, trial(old)).await {
            Ok(Ok(())) => Err(error),
            _ => Ok(new),
        },
        tried => tried.map(|()| new),
    };

    let found = first_of(answer.to_vec(), PERIOD, |_| false, attempt).await;
    found.map_err(StoreError::of_all)
}
