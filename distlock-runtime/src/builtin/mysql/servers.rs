//! Chooses the one server that receives all connections, and guards against split brain.
//!
//! A replica accepts writes unless `read_only` is set, and two writable servers could both grant
//! the same lock. For this reason, we try one host at a time when connecting:
//!
//! 1. Try the chosen server first, and then the others in the order they appear in the URL.
//! 2. Move on only if a server is down, silent, read-only or without a quorum. If a server rejects
//!    the login, stop searching, because that server may be the primary.
//! 3. The first writable server becomes the chosen server, unless it is a known rival.
//!
//! A *rival* is a server that was writable while the chosen server committed a write. We find
//! rivals by periodically probing the other hosts. A rival can't be chosen until a probe has found
//! it to be read-only.
//!
//! If a rival comes before the chosen server in the URL, newly started processes would choose the
//! rival. This process therefore fails all requests until a probe finds that the rival is down or
//! read-only. It does the same if another server has been promoted to replace the chosen server,
//! which we can detect only on MariaDB (see `promotion`).
//!
//! In two cases, this process switches to the server that new processes would choose instead:
//!
//! - The host name no longer resolves to the chosen address. The name's new addresses aren't
//!   treated as rivals, and the old address is used only as long as no other server is available.
//! - Both servers belong to the same Galera cluster, and therefore have the same data.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::future::join;
use tokio::time::{Instant, timeout};
use tracing::{error, warn};

use super::connection::{Connection, Dialer, Endpoint};
use super::errors::{is_refusal, read_only};
use super::promotion::Replication;
use super::url::Address;
use crate::base::erased::{boxed, join_all, sort_by_key};
use crate::base::sync::Mutex;
use crate::builtin::Result;
use crate::builtin::net::dial::resolve;
use crate::builtin::net::names;
use crate::builtin::net::url::Host;
use crate::store::StoreError;

/// The advice to show when two servers are writable at the same time.
pub(super) const FIX: &str = "run `SET GLOBAL read_only = ON` on every server but the primary, \
    and save that setting in their configuration";

/// The URL's servers, and which of them is in use.
pub(super) struct Servers {
    pub(super) dialer: Dialer,
    /// The endpoint and identity of the server in use.
    chosen: Mutex<Option<(Endpoint, Vec<u8>)>>,
    /// The warning to report for each rival, keyed by the rival's identity. A rival is a server
    /// that was writable at the same time as the chosen server.
    pub(super) rivals: Mutex<HashMap<Vec<u8>, String>>,
    /// Describes a rival that comes before the chosen server in the URL, or a server that was
    /// promoted to replace the chosen server. No connections are handed out while this is set.
    conflict: Mutex<Option<String>>,
    /// Whether each endpoint accepted our login when it was last probed or chosen.
    pub(super) reachable: Mutex<HashMap<Endpoint, bool>>,
    /// The times of the last probe. The mutex is held during a probe, so that only one probe runs
    /// at a time.
    probed: tokio::sync::Mutex<Probed>,
}

/// When a probe last resolved the hosts, and last looked for rivals.
#[derive(Default)]
struct Probed {
    names: Option<Instant>,
    rivals: Option<Instant>,
}

/// A server that is writable at the same time as the chosen server.
enum Writable {
    /// A member of the chosen server's cluster.
    Member(Endpoint, Box<Connection>),
    /// An independent server that could grant the same locks, with the message to report.
    Rival(String),
    /// A server that was promoted to replace the chosen server, with the message to report.
    Successor(String),
}

impl Servers {
    pub(super) fn new(address: Address) -> Servers {
        Servers {
            dialer: Dialer::new(address),
            chosen: Mutex::default(),
            rivals: Mutex::default(),
            conflict: Mutex::default(),
            reachable: Mutex::default(),
            probed: tokio::sync::Mutex::default(),
        }
    }

    /// Returns whether a connection may be used: it goes to the chosen server, and there is no
    /// conflict.
    pub(super) fn is_chosen(&self, connection: &Connection) -> bool {
        self.chosen
            .lock()
            .as_ref()
            .is_some_and(|(_, identity)| *identity == connection.identity)
            && self.conflict.lock().is_none()
    }

    /// Connects to the chosen server, or fails over to the next writable one.
    pub(super) async fn connect(&self) -> Result<Connection> {
        if let Some(rival) = self.conflict.lock().as_ref() {
            return Err(StoreError::transient(format!(
                "{rival}. Processes may be using different servers; {FIX}"
            )));
        }

        let (first, before) = self.chosen.lock().clone().unzip();
        let (mut endpoints, mut errors) = self.endpoints().await;
        // The chosen endpoint moves to the front. The sort is stable, so the others keep their
        // order.
        sort_by_key(&mut endpoints, |endpoint| Some(endpoint) != first.as_ref());

        let unlisted = first.filter(|first| !endpoints.contains(first));
        let mut moved = None;
        if let Some(first) = unlisted.clone() {
            if self.has_left(&first, &endpoints).await {
                moved = Some(first.clone());
                endpoints.push(first);
            } else {
                // We haven't confirmed that the host name has moved (the DNS lookup may simply have
                // failed), so still try the chosen server first.
                endpoints.insert(0, first);
            }
        }

        let has_choice = endpoints.len() > 1;
        for endpoint in endpoints {
            let found = if has_choice {
                self.connect_with_quorum(&endpoint).await
            } else {
                self.dialer.connect(&endpoint).await
            };

            // If DNS no longer lists this address, check that it still leads to the same server. A
            // dead server's address may have been reassigned to an unrelated server.
            if let Ok(found) = &found
                && unlisted.as_ref() == Some(&endpoint)
                && before.as_ref() != Some(&found.identity)
            {
                let text = format!(
                    "skipped the previous address of {}, because the host name no longer resolves \
                     to that address and a different server is now running there",
                    found.server
                );
                errors.push(StoreError::transient(text));
                continue;
            }

            if let (Ok(found), Some(old)) = (&found, &moved)
                && is_same_host(old, &endpoint)
            {
                self.rivals.lock().remove(&found.identity);
            }

            match found.and_then(|found| self.choose(endpoint, found, before.as_ref())) {
                // Try the next endpoint, unless this server rejected our login. Such a server is
                // up, and may be the primary.
                Err(error) if !is_refusal(&error) => errors.push(error),
                result => return result,
            }
        }

        Err(StoreError::of_all(errors))
    }

    /// Connects to an endpoint, and fails if its server has no quorum.
    async fn connect_with_quorum(&self, endpoint: &Endpoint) -> Result<Connection> {
        let mut connection = self.dialer.connect(endpoint).await?;

        let time = self.dialer.address.target.connect_timeout;
        let silent = StoreError::transient(format!(
            "{} did not answer within {time:?}",
            connection.server
        ));
        timeout(time, connection.check_quorum())
            .await
            .map_err(|_| silent)??;

        Ok(connection)
    }

    /// Makes a connection's server the chosen one, unless it is read-only or a rival. `before` is
    /// the identity of the server that was chosen when this attempt began.
    fn choose(
        &self,
        endpoint: Endpoint,
        connection: Connection,
        before: Option<&Vec<u8>>,
    ) -> Result<Connection> {
        let Connection {
            server,
            identity,
            is_read_only,
            ..
        } = &connection;

        if *is_read_only {
            return Err(read_only(server));
        }

        if let Some(rival) = self.rivals.lock().get(identity) {
            return Err(StoreError::transient(format!(
                "{rival}; if the primary has changed, restart this process"
            )));
        }

        let mut chosen = self.chosen.lock();
        if let Some((_, current)) = &*chosen
            && current != identity
        {
            // If a concurrent attempt chose a different server while we were connecting, don't
            // override its choice.
            if Some(current) != before {
                return Err(StoreError::transient(
                    "a concurrent connection attempt has already selected a different server",
                ));
            }
            warn!(target: "distlock", server, "switched to a different MySQL server");
        }

        self.reachable.lock().insert(endpoint.clone(), true);
        *chosen = Some((endpoint, identity.clone()));
        Ok(connection)
    }

    /// Checks the other endpoints for rivals, at most once per `period`. Also checks, at a shorter
    /// interval, whether the host name has moved to another address.
    pub(super) async fn probe(&self, period: Duration) {
        let mut probed = self.probed.lock().await;
        let is_recent =
            |time: Option<Instant>, period| time.is_some_and(|time| time.elapsed() < period);
        // The pool calls `probe` every two seconds, so in practice names are resolved every four
        // seconds.
        if is_recent(probed.names, period.min(names::PERIOD / 2)) {
            return;
        }

        let Some((chosen, identity)) = self.chosen.lock().clone() else {
            return;
        };

        probed.names = Some(Instant::now());
        let (endpoints, _) = self.endpoints().await;
        if self.has_left(&chosen, &endpoints).await {
            *self.conflict.lock() = None;
            // Call `connect` only for its side effect of choosing the new server. The pool then
            // drops its connections to the old server.
            let _ = self.connect().await;
            return;
        }

        // Ignore `period` during a conflict. All calls fail until the conflict is resolved, so we
        // need to notice that quickly.
        if is_recent(probed.rivals, period) && self.conflict.lock().is_none() {
            return;
        }

        // Forget the addresses that the hosts no longer resolve to.
        self.reachable
            .lock()
            .retain(|known, _| *known == chosen || endpoints.contains(known));
        let others = join_all(
            endpoints
                .iter()
                .map(|endpoint| self.writable_at(endpoint, &chosen, &identity)),
        )
        .await;

        let earlier = endpoints
            .iter()
            .position(|endpoint| *endpoint == chosen)
            .unwrap_or_default();
        let matters = |(index, other): (usize, Option<Writable>)| {
            other.filter(|other| index < earlier || matches!(other, Writable::Successor(_)))
        };
        *self.conflict.lock() = match others.into_iter().enumerate().find_map(matters) {
            Some(Writable::Rival(text) | Writable::Successor(text)) => Some(text),
            Some(Writable::Member(endpoint, connection)) => {
                let _ = self.choose(endpoint, *connection, Some(&identity));
                None
            }
            None => None,
        };

        probed.rivals = Some(Instant::now());
    }

    /// Checks whether the server at `endpoint` and the chosen server are both writable, and updates
    /// `rivals` and `reachable`.
    async fn writable_at(
        &self,
        endpoint: &Endpoint,
        chosen: &Endpoint,
        identity: &[u8],
    ) -> Option<Writable> {
        if endpoint == chosen {
            return None;
        }

        let other = self.connect_with_quorum(endpoint).await;
        self.reachable
            .lock()
            .insert(endpoint.clone(), other.is_ok());
        let mut other = other.ok().filter(|other| other.identity != identity)?;

        if other.is_read_only {
            self.rivals.lock().remove(&other.identity);
            return None;
        }

        // Check the chosen server last. If it is no longer writable, the other server was promoted
        // in a failover and isn't a rival.
        let mut ours = self
            .connect_with_quorum(chosen)
            .await
            .ok()
            .filter(|ours| !ours.is_read_only && ours.identity == identity)?;

        let time = self.dialer.address.target.connect_timeout;
        let clusters = timeout(time, join(ours.cluster(), other.cluster())).await;
        if clusters.is_ok_and(|(ours, theirs)| ours.is_some() && ours == theirs) {
            self.rivals.lock().remove(&other.identity);
            return Some(Writable::Member(endpoint.clone(), Box::new(other)));
        }

        if let Ok(Some(text)) = timeout(time, boxed(self.promotion(&mut ours, &mut other))).await {
            return Some(Writable::Successor(text));
        }

        // The other server is a rival only if the chosen one can commit. A primary that has lost
        // its group's majority still seems writable.
        if timeout(time, ours.try_commit()).await != Ok(true) {
            return None;
        }

        let text = format!(
            "distlock won't fail over to {}, which was accepting writes at the same time as the \
             current server",
            other.server
        );
        if self
            .rivals
            .lock()
            .insert(other.identity.clone(), text.clone())
            .is_none()
        {
            warn!(target: "distlock", advice = FIX, "{text}");
        }

        Some(Writable::Rival(text))
    }

    /// Returns a message if `other` was promoted to replace `ours`, and logs it the first time.
    async fn promotion(&self, ours: &mut Connection, other: &mut Connection) -> Option<String> {
        // If we already know `other` as a rival, it is just a replica without `read_only`, so never
        // treat it as promoted. Otherwise, a write to that replica while its replication is stopped
        // would look like a promotion, and this process would lose its locks for no reason.
        if self.rivals.lock().contains_key(&other.identity) {
            return None;
        }

        let our_state = Replication::read(ours).await?;
        if !Replication::read(other).await?.has_replaced(&our_state) {
            return None;
        }

        let text = format!(
            "{} still accepts writes, but {} was promoted to replace it",
            ours.server, other.server
        );
        let is_new = self.conflict.lock().as_ref() != Some(&text);
        if is_new {
            error!(target: "distlock", advice = FIX, "{text}");
        }
        Some(text)
    }

    /// Returns whether the host name of `chosen` now resolves only to other addresses, both in
    /// `endpoints` and in repeated lookups. One lookup isn't enough, because DNS answers may
    /// rotate.
    async fn has_left(&self, chosen: &Endpoint, endpoints: &[Endpoint]) -> bool {
        let lacks_it = |endpoints: &[Endpoint]| {
            !endpoints.contains(chosen) && endpoints.iter().any(|other| is_same_host(chosen, other))
        };

        let mut has_left = lacks_it(endpoints);
        for _ in 1..names::LOOKUPS {
            has_left = has_left && lacks_it(&self.endpoints().await.0);
        }
        has_left
    }

    /// Resolves the hosts. Returns the endpoints in the order of the URL, and an error for each
    /// host that can't be resolved.
    async fn endpoints(&self) -> (Vec<Endpoint>, Vec<StoreError>) {
        let Address { target, socket, .. } = &self.dialer.address;
        let mut endpoints = Vec::new();
        let mut errors = Vec::new();
        if let Some(path) = socket {
            return (vec![Endpoint::Socket(path.clone())], errors);
        }

        let look_up = async |host: &Host| {
            timeout(
                target.connect_timeout,
                resolve((host.name.as_str(), host.port)),
            )
            .await?
        };

        for (host, found) in target
            .hosts
            .iter()
            .zip(join_all(target.hosts.iter().map(look_up)).await)
        {
            match found {
                Ok(found) => {
                    for address in found {
                        endpoints.push(Endpoint::Tcp(host.clone(), address));
                    }
                }
                Err(error) => errors.push(StoreError::transient(format!(
                    "failed to resolve the MySQL host {host}: {error}"
                ))),
            }
        }

        (endpoints, errors)
    }
}

fn is_same_host(one: &Endpoint, other: &Endpoint) -> bool {
    matches!((one, other), (Endpoint::Tcp(one, _), Endpoint::Tcp(other, _)) if one == other)
}
