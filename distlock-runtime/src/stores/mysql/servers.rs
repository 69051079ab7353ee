//! Chooses the one server that gets all connections.
//!
//! A replica takes writes unless somebody has set `read_only`, and two servers that take writes can
//! both grant a lock. So the hosts are never raced: the chosen one comes first, and the next one is
//! tried only if it is down, silent or read-only. A survey of the other hosts finds the rivals,
//! which take writes while the chosen server does. A rival is never chosen. If it comes earlier in
//! the URL, new processes choose it, so this one stops until a survey finds it gone or read-only.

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

pub(super) const FIX: &str =
    "set `read_only = ON` in the configuration of every server but the primary";

pub(super) struct Servers {
    pub(super) dialer: Dialer,
    /// With the server's identity.
    chosen: Mutex<Option<(Endpoint, Vec<u8>)>>,
    /// What to say about each rival, by its identity.
    pub(super) rivals: Mutex<HashMap<Vec<u8>, String>>,
    /// What to say about a rival that comes before the chosen server in the URL.
    conflict: Mutex<Option<String>>,
    /// When the last survey has ended. It is locked during a survey.
    probed: tokio::sync::Mutex<Option<Instant>>,
}

impl Servers {
    pub(super) fn new(address: Address) -> Servers {
        Servers {
            dialer: Dialer::new(address),
            chosen: Mutex::default(),
            rivals: Mutex::default(),
            conflict: Mutex::default(),
            probed: None.into(),
        }
    }

    pub(super) fn is_chosen(&self, connection: &Connection) -> bool {
        self.chosen
            .lock()
            .as_ref()
            .is_some_and(|(_, identity)| *identity == connection.identity)
            && self.conflict.lock().is_none()
    }

    pub(super) async fn connect(&self) -> Result<Connection> {
        if let Some(rival) = self.conflict.lock().as_ref() {
            return Err(StoreError::transient(format!(
                "{rival}, and other processes may use it; {FIX}"
            )));
        }
        let (first, before) = self.chosen.lock().clone().unzip();
        let (mut endpoints, mut errors) = self.endpoints().await;
        if !errors.is_empty()
            && let Some(first) = &first
        {
            endpoints.push(first.clone());
        }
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

    /// `before` is the server that was the chosen one when this attempt began. If another attempt
    /// has replaced it since, that choice stands.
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
            if Some(current) != before {
                return Err(StoreError::transient(
                    "a concurrent connection has chosen another server",
                ));
            }
            warn!(target: "distlock", server, "the locks are on another server from now on");
        }
        *chosen = Some((endpoint, identity.clone()));
        Ok(connection)
    }

    /// Asks all other endpoints whether they take writes, unless that was done within `period`.
    pub(super) async fn probe(&self, period: Duration) {
        let mut probed = self.probed.lock().await;
        if probed.is_some_and(|time| time.elapsed() < period) {
            return;
        }
        let Some((chosen, identity)) = self.chosen.lock().clone() else {
            return;
        };
        let (endpoints, _) = self.endpoints().await;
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

    /// Notes whether the server at `endpoint` is a rival. If so, this returns what to say about it.
    async fn rival_at(
        &self,
        endpoint: &Endpoint,
        chosen: &Endpoint,
        identity: &[u8],
    ) -> Option<String> {
        if endpoint == chosen {
            return None;
        }
        let other = self
            .dialer
            .connect(endpoint)
            .await
            .ok()
            .filter(|other| other.identity != identity)?;
        if other.is_read_only {
            self.rivals.lock().remove(&other.identity);
            return None;
        }
        // The chosen server is asked last. If it takes no writes any more, this is a failover.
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

    /// Returns the endpoints in the order of the URL, and an error for each host that has none.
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
