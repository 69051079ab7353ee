//! A TCP forwarder before a server. It delays packets, or counts traffic.
//!
//! `tc netem` would be the real delay, but many kernels come without it, and it takes the rights of
//! root. What is delayed here are packets in a queue: each goes on at its own time, so that no
//! bandwidth is lost. Each direction then has two threads, whose sleeps end to the microsecond;
//! tokio's timers count milliseconds.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

static REQUESTS: AtomicUsize = AtomicUsize::new(0);
static BYTES: AtomicUsize = AtomicUsize::new(0);
/// Two for each open connection.
static DIRECTIONS: AtomicUsize = AtomicUsize::new(0);

/// A Redis command is an array of strings, so it begins with this.
pub(crate) const REDIS: Effect = Effect::Count(b"\r\n*");

/// A PostgreSQL statement ends with the message `Sync`.
pub(crate) const POSTGRES: Effect = Effect::Count(b"S\0\0\0\x04");

#[derive(Clone, Copy)]
pub(crate) enum Effect {
    /// Each packet takes this long, each way.
    Delay(Duration),
    /// [`requests`] counts how often clients send these bytes.
    Count(&'static [u8]),
    /// [`requests`] counts the packets of clients, for any protocol.
    CountPackets,
}

pub(crate) fn requests() -> usize {
    REQUESTS.load(Ordering::Relaxed)
}

/// Returns the bytes so far, of both directions.
pub(crate) fn bytes() -> usize {
    BYTES.load(Ordering::Relaxed)
}

/// Returns the number of open connections.
pub(crate) fn connections() -> usize {
    DIRECTIONS.load(Ordering::Relaxed) / 2
}

/// Takes a server's address, and returns the forwarder's.
pub(crate) fn before(server: String, effect: Effect) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            // The server is gone when its contender is done, and so is whoever asked.
            let _ = TcpStream::connect(&server).and_then(|server| join(&client, &server, effect));
        }
    });
    address
}

fn join(client: &TcpStream, server: &TcpStream, effect: Effect) -> std::io::Result<()> {
    for (from, to, is_request) in [(client, server, true), (server, client, false)] {
        to.set_nodelay(true)?;
        let packets = packets(from.try_clone()?);
        let to = to.try_clone()?;
        std::thread::spawn(move || match effect {
            Effect::Delay(delay) => send(to, delayed(packets, delay)),
            Effect::Count(mark) if is_request => send(to, counted(packets, mark)),
            Effect::CountPackets if is_request => {
                let count = |_: &Vec<u8>| _ = REQUESTS.fetch_add(1, Ordering::Relaxed);
                send(to, packets.inspect(count));
            }
            Effect::Count(_) | Effect::CountPackets => send(to, packets),
        });
    }
    Ok(())
}

fn packets(mut from: TcpStream) -> impl Iterator<Item = Vec<u8>> + Send + 'static {
    let mut buffer = vec![0; 64 * 1024];
    std::iter::from_fn(move || match from.read(&mut buffer) {
        Ok(length @ 1..) => Some(buffer[..length].to_vec()),
        _ => None,
    })
}

fn delayed(
    mut packets: impl Iterator<Item = Vec<u8>> + Send + 'static,
    delay: Duration,
) -> impl Iterator<Item = Vec<u8>> {
    let (sender, queue) = channel();
    std::thread::spawn(move || {
        packets.try_for_each(|packet| sender.send((Instant::now() + delay, packet)))
    });
    // The kernel may let a sleep last 50 us longer unless it is told not to.
    let _ = rustix::thread::set_current_timer_slack(NonZeroU64::new(1));
    queue.into_iter().map(|(due, packet)| {
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        packet
    })
}

fn counted(
    packets: impl Iterator<Item = Vec<u8>>,
    mark: &'static [u8],
) -> impl Iterator<Item = Vec<u8>> {
    let mut unsearched = Vec::new();
    packets.inspect(move |packet| {
        unsearched.extend_from_slice(packet);
        REQUESTS.fetch_add(
            unsearched
                .windows(mark.len())
                .filter(|window| *window == mark)
                .count(),
            Ordering::Relaxed,
        );
        unsearched.drain(..unsearched.len().saturating_sub(mark.len() - 1));
    })
}

fn send(mut to: TcpStream, mut packets: impl Iterator<Item = Vec<u8>>) {
    DIRECTIONS.fetch_add(1, Ordering::Relaxed);
    let _ = packets.try_for_each(|packet| {
        BYTES.fetch_add(packet.len(), Ordering::Relaxed);
        to.write_all(&packet)
    });
    DIRECTIONS.fetch_sub(1, Ordering::Relaxed);
    let _ = to.shutdown(Shutdown::Both);
}
