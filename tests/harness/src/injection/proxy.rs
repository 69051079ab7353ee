//! A TCP proxy that injects faults, either immediately or when it sees a chosen command.
//!
//! The proxy in `redis-server-wrapper` (0.5.0) isn't suitable. After one `reset_peer` it also
//! resets every new connection, it can't drop buffered data, and it can't tie a fault to a specific
//! command, such as the second renewal.
//!
//! Our proxy doesn't parse any protocol. It just searches each chunk of data from a client for a
//! string. This works because each command is sent in a single write and fits in one packet, so it
//! is never split across chunks.

mod link;

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinHandle;

use self::link::{Link, State, Trigger, listen};
use crate::servers::redis::server::{Server, free_port};
use crate::waiting::eventually::soon;

/// A direction of traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    Requests,
    Replies,
}

/// What happens to the command that triggers a fault, and to its connection.
#[derive(Clone, Copy, Debug)]
pub enum Trip {
    /// The server receives the command, but its reply is lost, and the connection is closed after
    /// the given delay. TCP never drops part of a stream, so a lost reply always means a lost
    /// connection.
    LoseReply(Duration),
    /// The connection is reset immediately, and the server never receives the command.
    Reset,
    /// The connection is reset immediately, but the server still receives the command after the
    /// given delay.
    ResetThenLate(Duration),
    /// The command is silently dropped. The connection stays open, but stops responding.
    Silence,
    /// The command and all data after it are delayed by the given duration, as if a packet had been
    /// lost and retransmitted.
    Late(Duration),
    /// The server receives the command immediately. Its reply and all later replies are delayed by
    /// the given duration.
    LateReply(Duration),
    /// The proxy holds back the command or its reply, depending on the direction, until
    /// [`Proxy::pass`] is called. All later data in that direction is held back too.
    Hold(Way),
    /// The server never receives the command. The proxy calls the given function to build a reply,
    /// sends that reply, and then stops responding.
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

    /// Returns a second proxy that shares this proxy's address. The second proxy handles new
    /// connections whose first bytes contain `text`, such as a user name. Each proxy has its own
    /// faults, but [`Self::refuse`] only works on the original proxy.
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

    /// Returns the address that the proxy listens on, as `127.0.0.1:port`.
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// Returns the URL for connecting to the server through this proxy.
    pub fn url(&self) -> String {
        self.url.clone()
    }

    /// Routes new connections to another server, as DNS does after a failover. Open connections
    /// aren't affected.
    pub fn lead_to(&self, server: &Server) {
        *self.link.server.lock().unwrap() = server.address();
    }

    /// Silently buffers all traffic, on both open and new connections, until [`Self::pass`] is
    /// called.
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

    /// Resets the open connections, and drops their buffered data. Call this after
    /// `hold(Way::Replies)` to lose the replies to commands that the server has already run. New
    /// connections aren't affected.
    pub fn reset(&self) {
        self.link.state.send_modify(|state| state.resets += 1);
    }

    /// Makes the open connections stop responding permanently, as when a NAT drops its state. New
    /// connections still work.
    pub fn forget(&self) {
        self.link
            .state
            .send_modify(|state| (state.resets, state.is_silent) = (state.resets + 1, true));
    }

    /// Resets the open connections, and refuses new ones until [`Self::accept`] is called.
    pub async fn refuse(&self) {
        let acceptor = self.acceptor.lock().unwrap().take();
        if let Some(acceptor) = acceptor {
            acceptor.abort();
            // Wait for the task to finish, which closes the listener.
            let _ = acceptor.await;
        }
        self.reset();
    }

    pub async fn accept(&self) {
        let (_, acceptor) = listen(self.address, self.link.clone()).await;
        *self.acceptor.lock().unwrap() = Some(acceptor);
    }

    /// Sets up a one-time fault. The proxy forwards the first `to_pass` commands that contain
    /// `text` (ignoring case), and then applies `trip` to the next matching command.
    pub fn arm(&self, text: &str, to_pass: u32, trip: Trip) {
        let text = text.to_lowercase();
        let matches =
            move |data: &[u8]| String::from_utf8_lossy(data).to_lowercase().contains(&text);
        self.arm_when(matches, to_pass, trip);
    }

    /// Like [`Self::arm`], but uses `matches` to select the commands.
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

    /// Waits until faults have been triggered a total of `times` times. [`Trip::LoseReply`] and
    /// `Trip::Hold(Way::Replies)` only count as triggered once the server has replied.
    pub async fn tripped(&self, times: u32) {
        let mut tripped = self.link.tripped.subscribe();
        soon(
            "the command that triggers the fault",
            tripped.wait_for(|n| *n >= times),
        )
        .await
        .unwrap();
    }

    /// Waits until the command delayed by [`Trip::Late`] has reached the server.
    pub async fn delivered(&self) {
        soon(
            "the late command",
            self.link.delivered.subscribe().wait_for(|has| *has),
        )
        .await
        .unwrap();
    }

    /// Returns the number of connections that are currently open.
    pub fn open_connections(&self) -> usize {
        Arc::strong_count(&self.link.open) - 1
    }

    /// Returns the total number of connections made through this proxy.
    pub fn connections(&self) -> u64 {
        self.link.connections.load(Ordering::Relaxed)
    }

    /// Returns statistics on the traffic so far.
    pub fn traffic(&self) -> Traffic {
        *self.link.traffic.lock().unwrap()
    }
}

/// Statistics on the traffic that has passed through a proxy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The number of packets sent to the server.
    pub requests: u64,
    /// The number of bytes sent in both directions.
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
