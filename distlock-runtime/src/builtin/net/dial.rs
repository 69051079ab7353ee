//! Connects to the first server that replies, trying several hosts and each host's addresses.
//!
//! Attempts are staggered as in Happy Eyeballs (RFC 8305): the next one starts when an earlier one
//! fails, or after a short head start. An unresponsive server therefore delays the connection only
//! by the head start, rather than by a whole timeout.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpStream, ToSocketAddrs, lookup_host};
use tokio::time::{Instant, sleep, timeout};

use crate::base::clock::MAX_TIMER;
use crate::base::erased::boxed;
use crate::store::{Boxed, StoreError};

/// The maximum time that an attempt runs before the next attempt starts in parallel.
pub(crate) const HEAD_START: Duration = Duration::from_millis(250);

/// The maximum number of round trips allowed for a handshake. This is more than TLS and a login
/// need together.
pub(crate) const MAX_ROUND_TRIPS: u32 = 8;

/// An error from a connection attempt.
pub(crate) trait DialError {
    /// Returns `true` if the server replied with an error that a retry won't fix, such as a wrong
    /// password.
    fn is_permanent(&self) -> bool;
}

impl DialError for StoreError {
    fn is_permanent(&self) -> bool {
        !self.is_transient()
    }
}

/// Connects to the first of a host's `addresses` for which `greet` succeeds. `greet` must wait for a
/// reply, since a frozen server still accepts connections. `failed` converts I/O errors.
///
/// `time` is the caller's timeout. This function uses it only to shorten the delay between
/// attempts, so the caller must enforce the timeout itself.
///
/// # Errors
///
/// Returns the errors from the failed attempts. The list is never empty.
pub(crate) async fn dial<C, E: DialError + Send, F: Future<Output = Result<C, E>> + Send>(
    addresses: Vec<SocketAddr>,
    time: Duration,
    failed: impl Fn(io::Error) -> E + Sync,
    greet: impl Fn(TcpStream) -> F + Sync,
) -> Result<C, Vec<E>> {
    let failed = &failed;
    let greet = &greet;
    let attempt = |address| async move { greet(connect(address).await.map_err(failed)?).await };
    first_of(addresses, time, E::is_permanent, attempt).await
}

/// Resolves a host to at least one address.
pub(crate) async fn resolve(host: impl ToSocketAddrs) -> io::Result<Vec<SocketAddr>> {
    let addresses: Vec<_> = lookup_host(host).await?.collect();
    if addresses.is_empty() {
        Err(io::Error::other(
            "the host name did not resolve to any address",
        ))
    } else {
        Ok(addresses)
    }
}

/// Returns whether a host's addresses may belong to different servers. One IPv4 address and one
/// IPv6 address are treated as a single server, because servers often have both.
pub(crate) fn may_be_several_servers(addresses: &[SocketAddr]) -> bool {
    let ipv4 = addresses.iter().filter(|it| it.is_ipv4()).count();
    ipv4 > 1 || addresses.len() - ipv4 > 1
}

/// Opens a TCP connection with `TCP_NODELAY` and [`keepalive`].
pub(crate) async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive());
    Ok(stream)
}

/// Returns TCP keepalive settings that detect a dead server within about a minute.
pub(crate) fn keepalive() -> TcpKeepalive {
    TcpKeepalive::new()
        .with_time(Duration::from_secs(15))
        .with_interval(Duration::from_secs(5))
}

/// Runs `attempt` for each candidate in order, and returns the first success. The next attempt
/// starts when an earlier one fails, or after a short delay of at most `HEAD_START`.
///
/// Once all attempts have started, we normally wait for them to finish. However, if any error
/// satisfies `is_final`, we give up when no attempt finishes within that same delay. Otherwise, an
/// unresponsive candidate would trigger the caller's timeout, which would hide that error.
pub(crate) async fn first_of<I, C, E, F: Future<Output = Result<C, E>> + Send>(
    candidates: Vec<I>,
    time: Duration,
    is_final: impl Fn(&E) -> bool,
    attempt: impl Fn(I) -> F,
) -> Result<C, Vec<E>> {
    let mut candidates = candidates.into_iter();
    let mut pending = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        if let Some(next) = candidates.next() {
            pending.push(boxed(attempt(next)));
        }

        let has_more = candidates.len() > 0;
        let limit = if has_more || errors.iter().any(&is_final) {
            HEAD_START.min(time / 4)
        } else {
            MAX_TIMER
        };

        match timeout(limit, pending.next()).await {
            Ok(Some(Ok(connected))) => return Ok(connected),
            Ok(Some(Err(error))) => errors.push(error),
            Err(_) if has_more => {}
            Ok(None) | Err(_) => return Err(errors),
        }
    }
}

/// Awaits a handshake that takes several round trips.
///
/// Returns `None` once the server has been silent for `time`, or after [`MAX_ROUND_TRIPS`] times
/// `time` in total. This detects a dead server after `time`, while still allowing a slow one to
/// finish.
///
/// This future assumes that the server has sent something whenever it is polled, so it must not
/// share its waker with any other future.
pub(crate) async fn handshake<T>(time: Duration, mut steps: Boxed<'_, T>) -> Option<T> {
    let end = Instant::now() + time * MAX_ROUND_TRIPS;
    let mut silence = pin!(sleep(time));

    poll_fn(|cx| {
        if let Poll::Ready(output) = steps.as_mut().poll(cx) {
            return Poll::Ready(Some(output));
        }

        if silence.as_mut().poll(cx).is_ready() {
            return Poll::Ready(None);
        }

        silence.as_mut().reset(end.min(Instant::now() + time));
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_silent_host_delays_the_next_attempt() {
        for (hosts, time, connects, millis) in [
            ("down down silent down up", 3_000, true, 250),
            ("silent up", 100, true, 25),
            ("silent final", 3_000, false, 500),
        ] {
            let attempt = async |host| {
                if host == "silent" {
                    pending().await
                } else {
                    (host == "up").then_some(()).ok_or(host)
                }
            };
            let begin = Instant::now();
            let found = first_of(
                hosts.split(' ').collect(),
                Duration::from_millis(time),
                |host| *host == "final",
                attempt,
            );
            assert_eq!(
                (found.await.is_ok(), begin.elapsed().as_millis()),
                (connects, millis),
                "{hosts}"
            );
        }
    }

    #[tokio::test]
    async fn an_address_that_accepts_but_never_responds_is_skipped() {
        let listeners = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let addresses = listeners
            .each_ref()
            .map(|listener| listener.local_addr().unwrap());
        let greet = async |tcp: TcpStream| {
            if tcp.peer_addr().unwrap() == addresses[0] {
                pending().await
            } else {
                Ok(())
            }
        };
        dial(
            addresses.to_vec(),
            HEAD_START,
            |error| StoreError::transient(error.to_string()),
            greet,
        )
        .await
        .unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn each_handshake_reply_is_given_the_full_timeout() {
        for (answers, succeeds, seconds) in [
            (&[2, 2, 2][..], true, 6),
            (&[2, 4], false, 5),
            (&[2; 20], false, 24),
        ] {
            let begin = Instant::now();
            let steps = async {
                for answer in answers {
                    sleep(Duration::from_secs(*answer)).await;
                }
            };
            let outcome = handshake(Duration::from_secs(3), boxed(steps)).await;
            assert_eq!(
                (outcome.is_some(), begin.elapsed().as_secs()),
                (succeeds, seconds),
                "{answers:?}"
            );
        }
    }
}
