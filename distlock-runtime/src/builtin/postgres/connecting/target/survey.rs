//! Logs in to all of a URL's addresses concurrently, and collects each server's answer.
//!
//! Each address goes through three stages: the DNS lookup, the TCP handshake and the login.
//!
//! A survey shouldn't wait for a host that is down, but it also must not miss a promoted server
//! just because that server is slower than the former primary. We tell these cases apart by the
//! stage that the attempt has reached. If a host is up, its kernel completes the handshake promptly
//! no matter how busy the server is.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_postgres::Config;

use super::server::{Server, Sighting};
use super::{Login, Target};
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::builtin::net::dial::{connect, handshake};
use crate::builtin::postgres::connecting::connection::Connection;
use crate::builtin::postgres::connecting::hosts::Host;
use crate::store::{Boxed, StoreError};

/// How long a survey that has found a primary waits for another host's TCP handshake.
const HANDSHAKE_GRACE: Duration = Duration::from_millis(150);

/// How long a survey that has found a primary waits for the other servers' logins.
const LOGIN_GRACE: Duration = Duration::from_secs(1);

/// One address of a host.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Endpoint {
    host: Host,
    /// `None` for a Unix socket.
    address: Option<SocketAddr>,
}

/// The attempts of one survey, and their results so far.
pub(super) struct Survey {
    target: Arc<Target>,
    config: Arc<Config>,
    attempts: FuturesUnordered<Boxed<'static, Event>>,
    /// The endpoints that were already tried or should be skipped.
    visited: Vec<Endpoint>,
    /// When the latest TCP handshake began.
    last_dial: Time,
    /// The number of lookups and logins in progress.
    in_progress: usize,
    /// The addresses whose attempts failed before we could identify the server.
    pub(super) unreachable: Vec<String>,
    pub(super) sightings: Vec<Sighting>,
    /// The connections to the writable servers, in the order of their replies.
    connections: Vec<(Server, Endpoint, Connection)>,
    errors: Vec<StoreError>,
}

/// The outcome of one stage of an attempt. The result is `None` if the stage timed out.
enum Event {
    Resolved(Host, Option<io::Result<Vec<SocketAddr>>>),
    Dialed(Endpoint, Option<io::Result<TcpStream>>),
    LoggedIn(Endpoint, Option<Box<Result<Login, StoreError>>>),
}

impl Survey {
    /// Creates a survey that has no attempts yet.
    pub(super) fn new(target: &Arc<Target>, config: Config) -> Survey {
        Survey {
            target: target.clone(),
            config: Arc::new(config),
            attempts: FuturesUnordered::new(),
            visited: Vec::new(),
            last_dial: Time::default(),
            in_progress: 0,
            unreachable: Vec::new(),
            sightings: Vec::new(),
            connections: Vec::new(),
            errors: Vec::new(),
        }
    }

    /// Starts an attempt for each address that hasn't been tried yet.
    pub(super) fn visit_all(&mut self) {
        for host in self.target.hosts.clone() {
            self.look_up(host, None);
        }
    }

    /// Starts an attempt for one endpoint, unless its host name has moved elsewhere.
    pub(super) fn visit_only(&mut self, endpoint: &Endpoint) {
        self.look_up(endpoint.host.clone(), endpoint.address);
    }

    /// Treats an endpoint as visited, until [`unskip`](Self::unskip) is called.
    pub(super) fn skip(&mut self, endpoint: &Endpoint) {
        self.visited.push(endpoint.clone());
    }

    pub(super) fn unskip(&mut self, endpoint: &Endpoint) {
        self.visited.retain(|visited| visited != endpoint);
    }

    /// Waits for all attempts. This is cancel safe, like the other methods that wait.
    pub(super) async fn finish(&mut self) {
        while self.advance().await {}
    }

    /// Waits a limited time for the remaining attempts: up to [`LOGIN_GRACE`] for lookups and
    /// logins, and up to [`HANDSHAKE_GRACE`] for a host that doesn't respond at all.
    pub(super) async fn settle(&mut self) {
        let logins_end = Time::after(LOGIN_GRACE);
        while !self.is_finished() {
            let end = if self.in_progress > 0 {
                logins_end
            } else {
                self.last_dial.saturating_add(HANDSHAKE_GRACE)
            };

            if timeout(end.remaining(), self.advance()).await.is_err() {
                return;
            }
        }
    }

    /// Waits until any attempt finishes a stage. Returns `false` if no attempts are left.
    pub(super) async fn advance(&mut self) -> bool {
        match self.attempts.next().await {
            Some(Event::Resolved(host, addresses)) => self.resolved(&host, addresses),
            Some(Event::Dialed(endpoint, Some(Ok(stream)))) => self.log_in(endpoint, Some(stream)),
            Some(Event::Dialed(endpoint, failed)) => {
                self.not_dialed(&endpoint, failed.and_then(Result::err));
            }
            Some(Event::LoggedIn(endpoint, login)) => self.logged_in(endpoint, login.map(|it| *it)),
            None => return false,
        }
        true
    }

    pub(super) fn is_finished(&self) -> bool {
        self.attempts.is_empty()
    }

    /// Returns whether the server at every address has been identified.
    pub(super) fn is_complete(&self) -> bool {
        self.is_finished() && self.unreachable.is_empty()
    }

    pub(super) fn has_rival_of(&self, primary: &Sighting) -> bool {
        self.sightings.iter().any(|it| it.is_rival_of(primary))
    }

    /// Returns whether a server other than `known` has answered.
    pub(super) fn has_other_than(&self, known: &Sighting) -> bool {
        self.sightings.iter().any(|it| !it.server.is(known.server))
    }

    /// Takes a connection to `server`. If several endpoints lead to it, takes the one whose host
    /// comes first in the URL.
    pub(super) fn take(&mut self, server: Server) -> Option<(Endpoint, Connection)> {
        let hosts = &self.target.hosts;
        let (index, _) = (self.connections.iter().enumerate())
            .filter(|(_, (found, ..))| found.is(server))
            .min_by_key(|(_, (_, endpoint, _))| hosts.iter().position(|it| *it == endpoint.host))?;

        let (_, endpoint, connection) = self.connections.swap_remove(index);
        Some((endpoint, connection))
    }

    /// Closes the connections, so that they don't count against a server's limit any longer.
    pub(super) fn disconnect(&mut self) {
        self.connections.clear();
    }

    /// Returns an error that describes the `conflict`, if any, and what went wrong at each address.
    pub(super) fn error(&self, conflict: Option<String>) -> StoreError {
        let conflict = conflict.map(StoreError::transient);
        StoreError::of_all(conflict.into_iter().chain(self.errors.clone()).collect())
    }

    /// Starts resolving a host. If `only` is set, the host's other addresses are ignored.
    fn look_up(&mut self, host: Host, only: Option<SocketAddr>) {
        if host.is_socket() {
            let address = None;
            return self.visit(Endpoint { host, address });
        }

        let target = self.target.clone();
        self.in_progress += 1;
        self.attempts.push(boxed(async move {
            let time = target.connect_timeout;
            let lookup = target.names.addresses(&host.address, host.port, time);
            let mut addresses = timeout(time, boxed(lookup)).await.ok();

            if let (Some(Ok(addresses)), Some(only)) = (&mut addresses, only) {
                addresses.retain(|address| *address == only);
            }
            Event::Resolved(host, addresses)
        }));
    }

    fn resolved(&mut self, host: &Host, addresses: Option<io::Result<Vec<SocketAddr>>>) {
        self.in_progress -= 1;

        match addresses {
            Some(Ok(addresses)) => {
                for address in addresses.into_iter().map(Some) {
                    let host = host.clone();
                    self.visit(Endpoint { host, address });
                }
            }
            failed => self.fail(host, failed.and_then(Result::err)),
        }
    }

    /// Starts to connect to an endpoint, unless it has been visited.
    fn visit(&mut self, endpoint: Endpoint) {
        if self.visited.contains(&endpoint) {
            return;
        }
        self.visited.push(endpoint.clone());

        let Some(address) = endpoint.address else {
            return self.log_in(endpoint, None);
        };
        let time = self.target.connect_timeout;
        self.last_dial = Time::now();
        self.attempts.push(boxed(async move {
            Event::Dialed(endpoint, timeout(time, connect(address)).await.ok())
        }));
    }

    /// Starts logging in over `stream`, or over the endpoint's Unix socket if `stream` is `None`.
    fn log_in(&mut self, endpoint: Endpoint, stream: Option<TcpStream>) {
        let (target, config) = (self.target.clone(), self.config.clone());
        self.in_progress += 1;
        self.attempts.push(boxed(async move {
            let host = endpoint.labeled();
            let login = target.log_in_and_identify(stream, &config, &host);
            let login = handshake(target.connect_timeout, boxed(login)).await;
            Event::LoggedIn(endpoint, login.map(Box::new))
        }));
    }

    fn logged_in(&mut self, endpoint: Endpoint, login: Option<Result<Login, StoreError>>) {
        self.in_progress -= 1;
        let host = endpoint.labeled();
        let mut login = match login {
            Some(Ok(login)) => login,
            Some(Err(error)) => {
                self.unreachable.push(host.label);
                return self.errors.push(error);
            }
            None => return self.fail(&host, None),
        };

        let server = login.sighting.server;
        if login.connection.is_ok() || !login.sighting.is_writable {
            login.sighting.is_writable = login.connection.is_ok();
            self.sightings.push(login.sighting);
        } else {
            self.unreachable.push(host.label);
        }

        match login.connection {
            Ok(connection) => self.connections.push((server, endpoint, connection)),
            Err(error) => self.errors.push(error),
        }
    }

    fn not_dialed(&mut self, endpoint: &Endpoint, error: Option<io::Error>) {
        // Don't treat the survey as incomplete just because there is no route to an IPv6 address. A
        // machine without IPv6 can never use such an address, so the survey hasn't missed any
        // server that we could connect to.
        let has_no_route = |error: &io::Error| {
            matches!(
                error.kind(),
                ErrorKind::NetworkUnreachable | ErrorKind::AddrNotAvailable
            )
        };
        let is_ipv6 = endpoint.address.is_some_and(|address| address.is_ipv6());

        match error {
            Some(error) if is_ipv6 && has_no_route(&error) => {
                self.errors.push(endpoint.labeled().not_connected(&error));
            }
            error => self.fail(&endpoint.labeled(), error),
        }
    }

    /// Records that a host couldn't be reached. `error` is `None` if the attempt timed out.
    fn fail(&mut self, host: &Host, error: Option<io::Error>) {
        self.unreachable.push(host.label.clone());
        self.errors.push(match error {
            Some(error) => host.not_connected(&error),
            None => self.target.too_slow(&host.label),
        });
    }
}

impl Endpoint {
    /// Returns the host, labeled with this endpoint's IP address to distinguish it from the host's
    /// other endpoints.
    fn labeled(&self) -> Host {
        match self.address {
            Some(address) => self.host.at(address.ip()),
            None => self.host.clone(),
        }
    }
}
