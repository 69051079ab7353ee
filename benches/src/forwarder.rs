//! A TCP forwarder in front of a server. It either delays packets or counts traffic.
//!
//! `tc netem` would give a more realistic delay, but many kernels don't include it, and it needs
//! root. Instead, we queue the packets and forward each one when it is due, so the delay doesn't
//! reduce the bandwidth. Each direction uses two threads for this, because thread sleeps have
//! microsecond precision, while Tokio's timers only have millisecond precision.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

static REQUESTS: AtomicUsize = AtomicUsize::new(0);
static BYTES: AtomicUsize = AtomicUsize::new(0);
/// The number of open streams. Each connection has two, one for each direction.
static DIRECTIONS: AtomicUsize = AtomicUsize::new(0);

/// Counts Redis commands. Each command is an array of strings, so we look for the bytes that start
/// an array.
pub(crate) const REDIS: Effect = Effect::Count(b"\r\n*");

/// Counts PostgreSQL statements by looking for the `Sync` message that ends each one.
pub(crate) const POSTGRES: Effect = Effect::Count(b"S\0\0\0\x04");

#[derive(Clone, Copy)]
pub(crate) enum Effect {
    /// Delays each packet by this long in each direction.
    Delay(Duration),
    /// Makes [`requests`] count how often clients send these bytes.
    Count(&'static [u8]),
    /// Makes [`requests`] count the packets that clients send, which works for any protocol.
    CountPackets,
}

pub(crate) fn requests() -> usize {
    REQUESTS.load(Ordering::Relaxed)
}

/// Returns the number of bytes forwarded so far, in both directions.
pub(crate) fn bytes() -> usize {
    BYTES.load(Ordering::Relaxed)
}

/// Returns the number of open connections.
pub(crate) fn connections() -> usize {
    DIRECTIONS.load(Ordering::Relaxed) / 2
}

/// Starts a forwarder in front of the given server address, and returns the forwarder's address.
pub(crate) fn before(server: String, effect: Effect) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            // Ignore connection errors. They only occur once the server has stopped, and by then
            // the contender's process has exited too.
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
    // By default, the kernel may extend a sleep by 50 µs, so we reduce the timer slack.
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
