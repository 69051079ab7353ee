//! A TCP proxy that injects faults, at once or at a chosen command.
//!
//! The proxy of `redis-server-wrapper` (0.5.0) doesn't fit. After one `reset_peer` it also resets
//! every new connection, it can't drop buffered data, and it can't tie a fault to a command, such
//! as the second renewal.
//!
//! This proxy knows no protocol: it searches each read from a client for a text. A command is one
//! write and smaller than a packet, so no read splits it.

mod link;

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinHandle;

use self::link::{Link, State, Trigger, listen};
use crate::servers::redis::server::{Server, free_port};
use crate::waiting::eventually::soon;

/// A direction of the traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    Requests,
    Replies,
}

/// What happens to the command that triggers a fault, and to its connection.
#[derive(Clone, Copy, Debug)]
pub enum Trip {
    /// The server gets the command; its reply is lost, and the connection is closed after this time
    /// of silence. TCP loses no part of a stream, so a lost reply is always a lost connection too.
    LoseReply(Duration),
    /// The server never gets the command; the connection is reset at once.
    Reset,
    /// The connection is reset at once, and the server gets the command after this time all the
    /// same.
    ResetThenLate(Duration),
    /// The server never gets the command, and nobody is told: the connection stays open and silent.
    Silence,
    /// The command and all data after it are delayed by this time, as after packet loss.
    Late(Duration),
    /// The server gets the command at once. Its reply and all later replies are delayed by this
    /// time.
    LateReply(Duration),
    /// The command or its reply is held back until [`Proxy::pass`], along with all later data in
    /// that direction.
    Hold(Way),
    /// The server never gets the command. The proxy answers with what this function makes of it,
    /// and falls silent.
    Answer(fn(&[u8]) -> Vec<u8>),
}

/// A proxy in front of a server. It forwards all traffic until a fault is injected.
pub struct Proxy {
    address: SocketAddr,
    pub(crate) url: String,
    link: Arc<Link>,
    acceptor: Mutex<Option<JoinHandle<()>>>,
}

impl Proxy {
    pub async fn start(server: &Server) -> Self {
        Self::start_on(free_port(), server).await
    }

    /// Starts a proxy in front of a PostgreSQL server.
    #[cfg(feature = "postgres")]
    pub async fn before_postgres(server: &crate::servers::postgres::Postgres) -> Self {
        let mut proxy = Self::start_before(server.address(), free_port()).await;
        proxy.url = server.url_at(&proxy.address());
        proxy
    }

    /// Starts a proxy on the given port, in front of a Redis server.
    pub(crate) async fn start_on(port: u16, server: &Server) -> Self {
        let mut proxy = Self::start_before(server.address(), port).await;
        proxy.url = server.url_at(&proxy.address());
        proxy
    }

    /// Starts a proxy on the given port, in front of any address.
    pub async fn start_before(server: String, port: u16) -> Self {
        Self::start_at(([127, 0, 0, 1], port).into(), server).await
    }

    /// Starts a proxy that listens on the given loopback address.
    pub async fn start_at(address: SocketAddr, server: String) -> Self {
        let link = Arc::new(Link::new(server));
        let (address, acceptor) = listen(address, link.clone()).await;
        Self {
            address,
            url: format!("redis://{address}"),
            link,
            acceptor: Mutex::new(Some(acceptor)),
        }
    }

    /// Returns a separate proxy at the same address, for new connections whose first bytes contain
    /// `text`, such as a user name. Its faults are independent, except for [`Self::refuse`], which
    /// only the original proxy controls.
    pub fn split(&self, text: &str) -> Self {
        let link = Arc::new(Link::new(self.link.server.lock().unwrap().clone()));
        self.link
            .branches
            .lock()
            .unwrap()
            .push((text.to_owned(), link.clone()));
        Self {
            address: self.address,
            url: self.url.clone(),
            link,
            acceptor: Mutex::default(),
        }
    }

    /// Where it listens: `127.0.0.1:port`.
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// The server's URL over this link.
    pub fn url(&self) -> String {
        self.url.clone()
    }

    /// Routes new connections to another server, as DNS does after a failover. Open connections
    /// aren't affected.
    pub fn lead_to(&self, server: &Server) {
        *self.link.server.lock().unwrap() = server.address();
    }

    /// Silently holds back all traffic, on open and new connections. The buffered data arrives
    /// after [`Self::pass`].
    pub fn blackhole(&self) {
        self.hold(Way::Requests);
        self.hold(Way::Replies);
    }

    /// Holds back the traffic in one direction.
    pub fn hold(&self, way: Way) {
        self.link
            .state
            .send_modify(|state| state.flow_mut(way).held = true);
    }

    /// Adds latency in one direction.
    pub fn delay(&self, way: Way, time: Duration) {
        self.link
            .state
            .send_modify(|state| state.flow_mut(way).delay = time);
    }

    /// Limits the total bandwidth of all connections in one direction.
    pub fn throttle(&self, way: Way, bytes_per_second: u32) {
        self.link
            .state
            .send_modify(|state| state.flow_mut(way).bytes_per_second = Some(bytes_per_second));
    }

    /// Resumes normal forwarding, and delivers the buffered data.
    pub fn pass(&self) {
        self.link.state.send_modify(|state| {
            *state = State {
                resets: state.resets,
                ..State::default()
            }
        });
    }

    /// Resets the open connections, and drops their buffered data. After `hold(Way::Replies)`, this
    /// loses the replies to commands that the server has run. New connections aren't affected.
    pub fn reset(&self) {
        self.link.state.send_modify(|state| state.resets += 1);
    }

    /// The open connections fall silent for good, as when a NAT forgets them. New ones work.
    pub fn forget(&self) {
        self.link
            .state
            .send_modify(|state| (state.resets, state.is_silent) = (state.resets + 1, true));
    }

    /// Refuses new connections until [`Self::accept`], and resets the open ones.
    pub async fn refuse(&self) {
        let acceptor = self.acceptor.lock().unwrap().take();
        if let Some(acceptor) = acceptor {
            acceptor.abort();
            // The listener is closed when its task has ended.
            let _ = acceptor.await;
        }
        self.reset();
    }

    pub async fn accept(&self) {
        let (_, acceptor) = listen(self.address, self.link.clone()).await;
        *self.acceptor.lock().unwrap() = Some(acceptor);
    }

    /// Arms a one-time fault. The proxy forwards `to_pass` commands that contain `text`, ignoring
    /// case, and applies `trip` to the next one.
    pub fn arm(&self, text: &str, to_pass: u32, trip: Trip) {
        let text = text.to_lowercase();
        let matches =
            move |data: &[u8]| String::from_utf8_lossy(data).to_lowercase().contains(&text);
        self.arm_when(matches, to_pass, trip);
    }

    /// Like [`Self::arm`], for the commands that `matches` accepts.
    pub fn arm_when(
        &self,
        matches: impl Fn(&[u8]) -> bool + Send + 'static,
        to_pass: u32,
        trip: Trip,
    ) {
        *self.link.trigger.lock().unwrap() = Some(Trigger {
            matches: Box::new(matches),
            to_pass,
            trip,
        });
    }

    /// Waits until a fault has been triggered `times` since the start; with [`Trip::LoseReply`]
    /// or a held reply, until the server has answered.
    pub async fn tripped(&self, times: u32) {
        let mut tripped = self.link.tripped.subscribe();
        soon(
            "the command that triggers the fault",
            tripped.wait_for(|n| *n >= times),
        )
        .await
        .unwrap();
    }

    /// Waits until the command of [`Trip::Late`] has reached the server.
    pub async fn delivered(&self) {
        soon(
            "the late command",
            self.link.delivered.subscribe().wait_for(|has| *has),
        )
        .await
        .unwrap();
    }

    /// Connections that are open now.
    pub fn open_connections(&self) -> usize {
        Arc::strong_count(&self.link.open) - 1
    }

    /// Connections that were made over this link so far.
    pub fn connections(&self) -> u64 {
        self.link.connections.load(Ordering::Relaxed)
    }

    /// Returns what has passed this link so far.
    pub fn traffic(&self) -> Traffic {
        *self.link.traffic.lock().unwrap()
    }
}

/// The data that has passed a proxy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The packets to the server.
    pub requests: u64,
    /// The bytes in both directions.
    pub bytes: u64,
}

impl Traffic {
    fn count(&mut self, way: Way, bytes: usize) {
        self.requests += u64::from(way == Way::Requests);
        self.bytes += bytes as u64;
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        if let Some(acceptor) = self.acceptor.lock().unwrap().take() {
            acceptor.abort();
        }
        self.reset();
    }
}
