//! Chooses the one server that gets all connections, and guards against split brain.
//!
//! A replica accepts writes unless `read_only` is set, and two writable servers can both grant a
//! lock. So a connect tries one host at a time:
//!
//! 1. A new connection tries the chosen server first, and then the others in the order of the URL.
//! 2. It moves on only if a server is down, silent or read-only. A refused login ends the search,
//!    since that server may be the primary.
//! 3. The first writable server becomes the chosen one, unless it is a known rival.
//!
//! A *rival* is a server that was writable while the chosen server was, too. A periodic probe of
//! the other hosts finds rivals. A rival is never chosen until a probe has seen it read-only. If a
//! rival comes earlier in the URL, new processes would choose it, so this process fails all
//! requests until a probe finds the rival down or read-only.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::connection::{Connection, Dialer, Endpoint};
use super::errors::{is_refusal, read_only};
use super::url::Address;
use crate::store::StoreError;
use crate::stores::Result;
use crate::stores::net::dial::resolve;
use crate::stores::net::url::Host;
use crate::sync::Mutex;

/// The advice that goes with each report of a rival.
pub(super) const FIX: &str =
    "set `read_only = ON` in the configuration of every server but the primary";

/// The URL's servers, and which of them is in use.
pub(super) struct Servers {
    pub(super) dialer: Dialer,
    /// The endpoint and identity of the server in use.
    chosen: Mutex<Option<(Endpoint, Vec<u8>)>>,
    /// The message about each rival, by the rival's identity.
    pub(super) rivals: Mutex<HashMap<Vec<u8>, String>>,
    /// The message about a rival that comes before the chosen server in the URL. While this is set,
    /// no connection is handed out.
    conflict: Mutex<Option<String>>,
    /// Whether each endpoint has accepted our login when it was last probed or chosen.
    pub(super) reachable: Mutex<HashMap<Endpoint, bool>>,
    /// The time at which the last probe ended. Locked during a probe, so that only one runs.
    probed: tokio::sync::Mutex<Option<Instant>>,
}

impl Servers {
    pub(super) fn new(address: Address) -> Servers {
        Servers {
            dialer: Dialer::new(address),
            chosen: Mutex::default(),
            rivals: Mutex::default(),
            conflict: Mutex::default(),
            reachable: Mutex::default(),
            probed: None.into(),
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
                "{rival}, and other processes may use it; {FIX}"
            )));
        }
        let (first, before) = self.chosen.lock().clone().unzip();
        let (mut endpoints, mut errors) = self.endpoints().await;
        // A failed DNS lookup is no reason to leave the chosen server.
        if !errors.is_empty()
            && let Some(first) = &first
        {
            endpoints.push(first.clone());
        }
        // The chosen endpoint moves to the front. The sort is stable, so the others keep their
        // order.
        endpoints.sort_by_key(|endpoint| Some(endpoint) != first.as_ref());
        for endpoint in endpoints {
            match self
                .dialer
                .connect(&endpoint)
                .await
                .and_then(|found| self.choose(endpoint, found, before.as_ref()))
            {
                // A server that refuses us is up, and may be the primary.
                Err(error) if !is_refusal(&error) => errors.push(error),
                result => return result,
            }
        }
        Err(StoreError::of_all(errors))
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
                "{rival}; if it is the primary now, restart this process"
            )));
        }
        let mut chosen = self.chosen.lock();
        if let Some((_, current)) = &*chosen
            && current != identity
        {
            // Another attempt has chosen a server while this one was connecting. That choice
            // stands.
            if Some(current) != before {
                return Err(StoreError::transient(
                    "a concurrent connection has chosen another server",
                ));
            }
            warn!(target: "distlock", server, "the locks are on another server from now on");
        }
        self.reachable.lock().insert(endpoint.clone(), true);
        *chosen = Some((endpoint, identity.clone()));
        Ok(connection)
    }

    /// Checks all other endpoints for rivals, unless that was done within `period`.
    pub(super) async fn probe(&self, period: Duration) {
        let mut probed = self.probed.lock().await;
        if probed.is_some_and(|time| time.elapsed() < period) {
            return;
        }
        let Some((chosen, identity)) = self.chosen.lock().clone() else {
            return;
        };
        let (endpoints, _) = self.endpoints().await;
        // Forget the addresses that a host no longer has.
        self.reachable
            .lock()
            .retain(|known, _| *known == chosen || endpoints.contains(known));
        let rivals = join_all(
            endpoints
                .iter()
                .map(|endpoint| self.rival_at(endpoint, &chosen, &identity)),
        )
        .await;
        let earlier = endpoints
            .iter()
            .position(|endpoint| *endpoint == chosen)
            .unwrap_or_default();
        *self.conflict.lock() = rivals.into_iter().take(earlier).flatten().next();
        *probed = Some(Instant::now());
    }

    /// Checks whether the server at `endpoint` is a rival, and updates `rivals` and `reachable`.
    /// Returns the message about it if so.
    async fn rival_at(
        &self,
        endpoint: &Endpoint,
        chosen: &Endpoint,
        identity: &[u8],
    ) -> Option<String> {
        if endpoint == chosen {
            return None;
        }
        let other = self.dialer.connect(endpoint).await;
        self.reachable
            .lock()
            .insert(endpoint.clone(), other.is_ok());
        let other = other.ok().filter(|other| other.identity != identity)?;
        if other.is_read_only {
            self.rivals.lock().remove(&other.identity);
            return None;
        }
        // Check the chosen server last. If it is no longer writable, the other server was promoted
        // in a failover, and is no rival.
        self.dialer
            .connect(chosen)
            .await
            .ok()
            .filter(|ours| !ours.is_read_only && ours.identity == identity)?;
        let text = format!(
            "{} took writes while the server in use did, so distlock won't fail over to it",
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
        Some(text)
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
                    "MySQL at {host} can't be found: {error}"
                ))),
            }
        }
        (endpoints, errors)
    }
}
