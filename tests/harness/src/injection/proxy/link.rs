//! Forwards a proxy's connections and applies faults to them.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustix::net::sockopt::set_socket_linger;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::{Traffic, Trip, Way};
use crate::runtime::on_runtime;
use crate::waiting::eventually::soon;

/// The state that a proxy shares with its connections.
pub(super) struct Link {
    pub(super) server: Mutex<String>,
    pub(super) state: watch::Sender<State>,
    pub(super) trigger: Mutex<Option<Trigger>>,
    pub(super) tripped: watch::Sender<u32>,
    /// Whether a command delayed by [`Trip::Late`] has been delivered.
    pub(super) delivered: watch::Sender<bool>,
    /// Whether to hold back the next reply, because a command has just triggered [`Trip::Hold`].
    holds_next_reply: AtomicBool,
    pub(super) connections: AtomicU64,
    pub(super) traffic: Mutex<Traffic>,
    /// Counts the open connections. Each connection holds a clone of this `Arc`.
    pub(super) open: Arc<()>,
    /// For each direction, the time at which the throttled link will finish transmitting the data
    /// that it has already accepted.
    busy: Mutex<[Instant; 2]>,
    /// The links created by `Proxy::split`. Each handles the connections whose first bytes contain
    /// its string.
    pub(super) branches: Mutex<Vec<(String, Arc<Link>)>>,
}

#[derive(Clone, Default)]
pub(super) struct State {
    pub(super) requests: Flow,
    pub(super) replies: Flow,
    /// The number of resets so far. A connection is reset if it was opened before the latest reset.
    pub(super) resets: u64,
    /// If set, a reset leaves the affected connections open but unresponsive, instead of closing
    /// them.
    pub(super) is_silent: bool,
}

#[derive(Clone, Default)]
pub(super) struct Flow {
    pub(super) held: bool,
    pub(super) delay: Duration,
    pub(super) bytes_per_second: Option<u32>,
}

type Matcher = Box<dyn Fn(&[u8]) -> bool + Send>;

pub(super) struct Trigger {
    pub(super) matches: Matcher,
    pub(super) to_pass: u32,
    pub(super) trip: Trip,
}

/// Accepts connections until the returned task is aborted.
pub(super) async fn listen(address: SocketAddr, link: Arc<Link>) -> (SocketAddr, JoinHandle<()>) {
    on_runtime(async move {
        let bound = async {
            loop {
                match TcpListener::bind(address).await {
                    // The address may still be in use, because a forked child process keeps the
                    // previous listener open until it calls `exec`.
                    Err(error) if error.kind() == ErrorKind::AddrInUse => {
                        // Wait briefly before trying again.
                        tokio::time::sleep(Duration::from_millis(10)).await;
                    }
                    bound => return bound.unwrap(),
                }
            }
        };
        let listener = soon("the port of a proxy", bound).await;
        let address = listener.local_addr().unwrap();
        let acceptor = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let resets = link.resets();
                let link = link.clone();
                tokio::spawn(async move {
                    // Errors need no handling, because an I/O error just closes both sides of the
                    // connection.
                    match link.branch(&client).await {
                        Some(branch) => branch.serve(client, branch.resets()).await,
                        None => link.serve(client, resets).await,
                    }
                });
            }
        });
        (address, acceptor)
    })
    .await
}

/// The reason why a connection stopped forwarding.
enum End {
    Closed,
    Reset,
    Tripped(Trip, Vec<u8>),
}

impl Link {
    pub(super) fn new(server: String) -> Link {
        Link {
            server: Mutex::new(server),
            state: watch::Sender::default(),
            trigger: Mutex::default(),
            tripped: watch::Sender::default(),
            delivered: watch::Sender::default(),
            holds_next_reply: AtomicBool::default(),
            connections: AtomicU64::default(),
            traffic: Mutex::default(),
            open: Arc::default(),
            busy: Mutex::new([Instant::now(); 2]),
            branches: Mutex::default(),
        }
    }

    fn resets(&self) -> u64 {
        self.state.borrow().resets
    }

    /// Returns the link from `branches` that should handle this connection, if any. This peeks at
    /// the connection's first bytes, so it only works if the client sends data before the server
    /// does, as Redis clients do.
    async fn branch(&self, client: &TcpStream) -> Option<Arc<Link>> {
        if self.branches.lock().unwrap().is_empty() {
            return None;
        }
        let mut first = [0; 256];
        let length = client.peek(&mut first).await.unwrap_or(0);
        let greeting = String::from_utf8_lossy(&first[..length]);
        let branches = self.branches.lock().unwrap();
        branches
            .iter()
            .find(|(text, _)| greeting.contains(text))
            .map(|(_, link)| link.clone())
    }

    async fn serve(&self, mut client: TcpStream, resets: u64) -> std::io::Result<()> {
        self.connections.fetch_add(1, Ordering::Relaxed);
        let _open = self.open.clone();
        let address = self.server.lock().unwrap().clone();
        let mut server = TcpStream::connect(address).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let end = self.forward(&mut client, &mut server, resets).await?;
        match end {
            End::Closed => Ok(()),
            End::Reset if self.state.borrow().is_silent => {
                tokio::io::copy(&mut client, &mut tokio::io::sink())
                    .await
                    .map(drop)
            }
            End::Reset => reset_on_close(&client),
            End::Tripped(trip, command) => self.fail(trip, &command, client, server).await,
        }
    }

    /// Forwards both directions until one side closes, the link is reset, or a fault is triggered.
    async fn forward(
        &self,
        client: &mut TcpStream,
        server: &mut TcpStream,
        resets: u64,
    ) -> std::io::Result<End> {
        let (mut state, late) = (self.state.subscribe(), Mutex::default());
        let (from_client, to_client) = client.split();
        let (from_server, to_server) = server.split();
        tokio::select! {
            _ = state.wait_for(|state| state.resets > resets) => Ok(End::Reset),
            end = self.pump(Way::Requests, from_client, to_server, resets, &late) => end,
            end = self.pump(Way::Replies, from_server, to_client, resets, &late) => end,
        }
    }

    /// Forwards traffic in one direction. `late` is an extra delay for the next reply.
    async fn pump<R, W>(
        &self,
        way: Way,
        mut from: R,
        mut to: W,
        resets: u64,
        late: &Mutex<Duration>,
    ) -> std::io::Result<End>
    where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
    {
        let mut buffer = vec![0; 16 * 1024];
        // Keep reading during a delay, and queue the data here. Otherwise, a reply that spans two
        // packets would be delayed twice.
        let mut early = VecDeque::<(Instant, Vec<u8>)>::new();
        loop {
            let (arrived, data) = if let Some(early) = early.pop_front() {
                early
            } else {
                let length = from.read(&mut buffer).await?;
                (Instant::now(), buffer[..length].to_vec())
            };
            let (data, length) = (&data[..], data.len());
            if data.is_empty() {
                return Ok(End::Closed);
            }
            self.traffic.lock().unwrap().count(way, length);
            let (mut delay, mut is_late) = (self.transfer_time(way, length), false);
            if way == Way::Replies {
                delay += std::mem::take(&mut *late.lock().unwrap());
                if self.holds_next_reply.swap(false, Ordering::SeqCst) {
                    self.state.send_modify(|state| state.replies.held = true);
                    self.tripped.send_modify(|times| *times += 1);
                }
            } else if let Some(trip) = self.trips(data) {
                match trip {
                    Trip::Late(time) => (delay, is_late) = (delay + time, true),
                    Trip::LateReply(time) => *late.lock().unwrap() = time,
                    Trip::Hold(Way::Requests) => {
                        self.state.send_modify(|state| state.requests.held = true);
                    }
                    Trip::Hold(Way::Replies) => self.holds_next_reply.store(true, Ordering::SeqCst),
                    trip => return Ok(End::Tripped(trip, data.to_vec())),
                }
                if !matches!(trip, Trip::Hold(Way::Replies)) {
                    self.tripped.send_modify(|times| *times += 1);
                }
            }
            if !delay.is_zero() {
                // Inject the configured latency.
                let end = tokio::time::Instant::now() + delay.saturating_sub(arrived.elapsed());
                while early.len() < 16
                    && !self.state.borrow().flow(way).delay.is_zero()
                    && let Ok(Ok(length @ 1..)) =
                        tokio::time::timeout_at(end, from.read(&mut buffer)).await
                {
                    early.push_back((Instant::now(), buffer[..length].to_vec()));
                }
                tokio::time::sleep_until(end).await;
            }
            if self.is_reset_before_it_passes(way, resets).await {
                return Ok(End::Reset);
            }
            to.write_all(data).await?;
            if is_late {
                self.delivered.send_replace(true);
            }
        }
    }

    fn transfer_time(&self, way: Way, bytes: usize) -> Duration {
        let Flow {
            delay,
            bytes_per_second,
            ..
        } = *self.state.borrow().flow(way);
        let Some(rate) = bytes_per_second else {
            return delay;
        };
        let now = Instant::now();
        let busy = &mut self.busy.lock().unwrap()[way as usize];
        *busy = now.max(*busy) + Duration::from_secs(bytes as u64) / rate;
        delay + (*busy - now)
    }

    /// Waits for as long as the traffic in this direction is held back. Returns `true` if the
    /// connection was reset in the meantime, in which case the caller drops the buffered data.
    ///
    /// The hold and the reset are checked together, so that no data slips through if a test resumes
    /// the traffic right after a reset.
    async fn is_reset_before_it_passes(&self, way: Way, resets: u64) -> bool {
        let mut state = self.state.subscribe();
        let passes = state
            .wait_for(|state| state.resets > resets || !state.flow(way).held)
            .await;
        // `wait_for` only fails if the link has been dropped, which we treat as a reset.
        passes.map_or(true, |state| state.resets > resets)
    }

    fn trips(&self, data: &[u8]) -> Option<Trip> {
        let mut armed = self.trigger.lock().unwrap();
        let trigger = armed.as_mut()?;
        if !(trigger.matches)(data) {
            return None;
        }
        if trigger.to_pass > 0 {
            trigger.to_pass -= 1;
            return None;
        }
        armed.take().map(|trigger| trigger.trip)
    }

    async fn fail(
        &self,
        trip: Trip,
        command: &[u8],
        mut client: TcpStream,
        mut server: TcpStream,
    ) -> std::io::Result<()> {
        match trip {
            Trip::LoseReply(silence) => {
                server.write_all(command).await?;
                let _lost = server.read(&mut [0; 1024]).await?;
                self.tripped.send_modify(|times| *times += 1);
                // Simulate the lost reply by staying silent before the connection is closed.
                tokio::time::sleep(silence).await;
            }
            Trip::Reset => {
                self.tripped.send_modify(|times| *times += 1);
                reset_on_close(&client)?;
            }
            Trip::ResetThenLate(time) => {
                reset_on_close(&client)?;
                drop(client);
                // Simulate a command that reaches the server some time after the reset.
                tokio::time::sleep(time).await;
                server.write_all(command).await?;
                let _lost = server.read(&mut [0; 1024]).await?;
                self.tripped.send_modify(|times| *times += 1);
            }
            // These faults keep the connection open.
            Trip::Late(_) | Trip::LateReply(_) | Trip::Hold(_) => {}
            Trip::Silence | Trip::Answer(_) => {
                if let Trip::Answer(answer) = trip {
                    client.write_all(&answer(command)).await?;
                }
                self.tripped.send_modify(|times| *times += 1);
                while client.read(&mut [0; 1024]).await? > 0 {}
            }
        }
        Ok(())
    }
}

impl State {
    fn flow(&self, way: Way) -> &Flow {
        match way {
            Way::Requests => &self.requests,
            Way::Replies => &self.replies,
        }
    }

    pub(super) fn flow_mut(&mut self, way: Way) -> &mut Flow {
        match way {
            Way::Requests => &mut self.requests,
            Way::Replies => &mut self.replies,
        }
    }
}

/// Equivalent to `TcpStream::set_zero_linger`, which the oldest supported Tokio version doesn't
/// have.
fn reset_on_close(stream: &TcpStream) -> std::io::Result<()> {
    Ok(set_socket_linger(stream, Some(Duration::ZERO))?)
}
