//! Connects to the URL's servers and probes them. `election` decides which one to use.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join;
use tokio::time::{Instant, timeout};
use tracing::{error, warn};

use super::connection::{Connection, Dialer, Endpoint};
use super::election::{Election, FIX, Role, Search, Server, points_elsewhere};
use super::errors::is_refusal;
use super::promotion::Replication;
use super::url::Address;
use crate::base::erased::{boxed, join_all};
use crate::base::sync::Mutex;
use crate::builtin::Result;
use crate::builtin::net::dial::resolve;
use crate::builtin::net::names;
use crate::builtin::net::url::Host;
use crate::store::StoreError;

/// The URL's servers, and which of them is in use.
pub(super) struct Servers {
    pub(super) dialer: Dialer,
    pub(super) election: Mutex<Election>,
    /// The times of the last probe. The mutex is held during a probe, so that only one probe runs
    /// at a time.
    probed: tokio::sync::Mutex<Probed>,
    /// Whether a probe has ever found a server other than the chosen one.
    has_seen_another: AtomicBool,
}

/// When a probe last resolved the hosts, and last looked for rivals.
#[derive(Default)]
struct Probed {
    names: Option<Instant>,
    rivals: Option<Instant>,
}

impl Servers {
    pub(super) fn new(address: Address) -> Servers {
        Servers {
            dialer: Dialer::new(address),
            election: Mutex::default(),
            probed: tokio::sync::Mutex::default(),
            has_seen_another: AtomicBool::new(false),
        }
    }

    /// Returns whether the URL lists several hosts, or its one name has led to several servers. We
    /// would then follow a failover.
    pub(super) fn are_several(&self) -> bool {
        self.dialer.address.target.hosts.len() > 1 || self.has_seen_another.load(Ordering::Relaxed)
    }

    /// Returns whether a connection may be used: it goes to the chosen server, and there is no
    /// conflict.
    pub(super) fn is_chosen(&self, connection: &Connection) -> bool {
        self.election.lock().is_chosen(&connection.identity)
    }

    /// Connects to the chosen server, or fails over to the next writable one.
    pub(super) async fn connect(&self) -> Result<Connection> {
        let before = self.election.lock().begin_search()?;
        let (endpoints, mut errors) = self.endpoints().await;
        let has_left = match &before {
            Some(before) => self.has_left(&before.endpoint, &endpoints).await,
            None => false,
        };

        let search = Search::new(before, endpoints, has_left);
        for endpoint in &search.endpoints {
            match self.try_endpoint(&search, endpoint).await {
                // Try the next endpoint, unless this server rejected our login. Such a server is
                // up, and may be the primary.
                Err(error) if !is_refusal(&error) => errors.push(error),
                result => return result,
            }
        }

        Err(StoreError::of_all(errors))
    }

    /// Connects to an endpoint, and fails unless its server is elected.
    async fn try_endpoint(&self, search: &Search, endpoint: &Endpoint) -> Result<Connection> {
        let connection = if search.endpoints.len() > 1 {
            self.connect_with_quorum(endpoint).await?
        } else {
            self.dialer.connect(endpoint).await?
        };

        let found = server_at(endpoint, &connection);
        let has_switched = self.election.lock().elect(search, &found)?;
        if has_switched {
            log_switch(&found.name);
        }
        Ok(connection)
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

        let Some(chosen) = self.election.lock().chosen() else {
            return;
        };

        probed.names = Some(Instant::now());
        let (endpoints, _) = self.endpoints().await;
        if self.has_left(&chosen.endpoint, &endpoints).await {
            self.election.lock().clear_conflict();
            // Call `connect` only for its side effect of choosing the new server. The pool then
            // drops its connections to the old server.
            let _ = self.connect().await;
            return;
        }

        // Ignore `period` during a conflict. All calls fail until the conflict is resolved, so we
        // need to notice that quickly.
        if is_recent(probed.rivals, period) && !self.election.lock().has_conflict() {
            return;
        }

        // Forget the addresses that the hosts no longer resolve to.
        let is_current = |known: &Endpoint| *known == chosen.endpoint || endpoints.contains(known);
        self.election
            .lock()
            .reachable
            .retain(|known, _| is_current(known));

        let roles = join_all(endpoints.iter().map(|it| self.probe_endpoint(it, &chosen))).await;
        let member = self.election.lock().end_probe(&chosen, &endpoints, roles);
        if let Some(member) = member {
            log_switch(&member.name);
        }

        probed.rivals = Some(Instant::now());
    }

    /// Finds and records the role of the server at `endpoint`. Returns `None` for the chosen
    /// server, and for a server that is down.
    async fn probe_endpoint(&self, endpoint: &Endpoint, chosen: &Server) -> Option<Role> {
        if *endpoint == chosen.endpoint {
            return None;
        }

        let other = self.connect_with_quorum(endpoint).await;
        self.election
            .lock()
            .reachable
            .insert(endpoint.clone(), other.is_ok());
        let mut other = other
            .ok()
            .filter(|other| other.identity != chosen.identity)?;
        self.has_seen_another.store(true, Ordering::Relaxed);

        let role = self.role_of(endpoint, &mut other, chosen).await?;
        let is_new = self.election.lock().record(&other.identity, &role);
        match &role {
            Role::Rival(text) if is_new => warn!(target: "distlock", advice = FIX, "{text}"),
            Role::Successor(text) if is_new => error!(target: "distlock", advice = FIX, "{text}"),
            _ => {}
        }
        Some(role)
    }

    /// Queries both servers to find the role of `other`. Returns `None` if `other` is writable, but
    /// the chosen server is down, read-only or can't commit.
    async fn role_of(
        &self,
        endpoint: &Endpoint,
        other: &mut Connection,
        chosen: &Server,
    ) -> Option<Role> {
        if other.is_read_only {
            return Some(Role::ReadOnly);
        }

        // Check the chosen server last. If it is no longer writable, the other server was promoted
        // in a failover and isn't a rival.
        let mut ours = self
            .connect_with_quorum(&chosen.endpoint)
            .await
            .ok()
            .filter(|ours| !ours.is_read_only && ours.identity == chosen.identity)?;

        let time = self.dialer.address.target.connect_timeout;
        let clusters = timeout(time, join(ours.cluster(), other.cluster())).await;
        if clusters.is_ok_and(|(ours, theirs)| ours.is_some() && ours == theirs) {
            return Some(Role::Member(server_at(endpoint, other)));
        }

        if let Ok(Some(text)) = timeout(time, boxed(self.promotion(&mut ours, other))).await {
            return Some(Role::Successor(text));
        }

        // The other server is a rival only if the chosen one can commit. A primary that has lost
        // its group's majority still seems writable.
        if timeout(time, ours.try_commit()).await != Ok(true) {
            return None;
        }

        Some(Role::Rival(format!(
            "distlock won't fail over to {}, which was accepting writes at the same time as the \
             current server",
            other.server
        )))
    }

    /// Returns a message if `other` was promoted to replace `ours`.
    async fn promotion(&self, ours: &mut Connection, other: &mut Connection) -> Option<String> {
        // If we already know `other` as a rival, it is just a replica without `read_only`, so never
        // treat it as promoted. Otherwise, a write to that replica while its replication is stopped
        // would look like a promotion, and this process would lose its locks for no reason.
        if self.election.lock().rivals.contains_key(&other.identity) {
            return None;
        }

        let our_state = Replication::read(ours).await?;
        if !Replication::read(other).await?.has_replaced(&our_state) {
            return None;
        }

        Some(format!(
            "{} still accepts writes, but {} was promoted to replace it",
            ours.server, other.server
        ))
    }

    /// Returns whether the host name of `chosen` now resolves only to other addresses, both in
    /// `endpoints` and in repeated lookups. One lookup isn't enough, because DNS answers may
    /// rotate.
    async fn has_left(&self, chosen: &Endpoint, endpoints: &[Endpoint]) -> bool {
        let mut has_left = points_elsewhere(chosen, endpoints);
        for _ in 1..names::LOOKUPS {
            has_left = has_left && points_elsewhere(chosen, &self.endpoints().await.0);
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

fn server_at(endpoint: &Endpoint, connection: &Connection) -> Server {
    Server {
        endpoint: endpoint.clone(),
        name: connection.server.clone(),
        identity: connection.identity.clone(),
        is_read_only: connection.is_read_only,
    }
}

fn log_switch(server: &str) {
    warn!(target: "distlock", server, "switched to a different MySQL server");
}
