//! Finds the server that answers, among several hosts and among the addresses of each.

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

/// After this time, the next server is tried beside a silent one.
const HEAD_START: Duration = Duration::from_millis(250);

/// TLS and a login take fewer round trips than this.
const MOST_ROUND_TRIPS: u32 = 8;

/// Connects to the first address of `host` that passes `greet`. That must need an answer, since a frozen server still accepts connections.
///
/// # Errors
///
/// At least one. The caller sets the time limit.
pub(crate) async fn dial<C, E, F: Future<Output = Result<C, E>>>(
    host: impl ToSocketAddrs,
    failed: impl Fn(io::Error) -> E,
    greet: impl Fn(TcpStream) -> F,
) -> Result<C, Vec<E>> {
    let addresses = resolve(host).await.map_err(|error| vec![failed(error)])?;
    let (failed, greet) = (&failed, &greet);
    first_of(addresses, |address| async move { greet(connect(address).await.map_err(failed)?).await }).await
}

pub(crate) async fn resolve(host: impl ToSocketAddrs) -> io::Result<Vec<SocketAddr>> {
    let addresses: Vec<_> = lookup_host(host).await?.collect();
    if addresses.is_empty() { Err(io::Error::other("the host has no address")) } else { Ok(addresses) }
}

/// The connection sends without delay, and notices a dead server within a minute.
pub(crate) async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive());
    Ok(stream)
}

pub(crate) fn keepalive() -> TcpKeepalive {
    TcpKeepalive::new().with_time(Duration::from_secs(15)).with_interval(Duration::from_secs(5))
}

/// Tries the candidates in turn. The next one begins when one has failed, or has had its head start. The first success counts.
pub(crate) async fn first_of<I, C, E, F: Future<Output = Result<C, E>>>(
    candidates: Vec<I>,
    attempt: impl Fn(I) -> F,
) -> Result<C, Vec<E>> {
    let mut candidates = candidates.into_iter();
    let mut pending = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        pending.extend(candidates.next().map(&attempt));
        let next =
            if candidates.len() > 0 { timeout(HEAD_START, pending.next()).await } else { Ok(pending.next().await) };
        match next {
            Ok(Some(Ok(connected))) => return Ok(connected),
            Ok(Some(Err(error))) => errors.push(error),
            Ok(None) => return Err(errors),
            Err(_) => {}
        }
    }
}

/// Awaits a handshake of several round trips. Returns `None` once the server has been silent for `time`. So a dead server costs `time`, and a
/// slow one can still be connected to.
///
/// Each wake-up counts as an answer, so nothing else may share the waker.
pub(crate) async fn handshake<F: Future>(time: Duration, steps: F) -> Option<F::Output> {
    let end = Instant::now() + time * MOST_ROUND_TRIPS;
    let mut steps = pin!(steps);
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
    async fn only_a_silent_host_costs_a_pause() {
        let begin = Instant::now();
        let attempt = async |host| match host {
            "silent" => pending().await,
            "up" => Ok(begin.elapsed()),
            _ => Err(()),
        };
        assert_eq!(first_of(vec!["down", "down", "silent", "down", "up"], attempt).await, Ok(HEAD_START));
    }

    #[tokio::test]
    async fn an_address_that_accepts_and_is_silent_is_passed_over() {
        let listeners = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let addresses = listeners.each_ref().map(|listener| listener.local_addr().unwrap());
        let greet =
            async |stream: TcpStream| if stream.peer_addr()? == addresses[0] { pending().await } else { Ok(()) };
        dial(&addresses[..], |error| error, greet).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn each_answer_has_the_whole_timeout() {
        for (answers, succeeds, seconds) in [(&[2, 2, 2][..], true, 6), (&[2, 4], false, 5), (&[2; 20], false, 24)] {
            let begin = Instant::now();
            let steps = async {
                for answer in answers {
                    sleep(Duration::from_secs(*answer)).await;
                }
            };
            let outcome = handshake(Duration::from_secs(3), steps).await;
            assert_eq!((outcome.is_some(), begin.elapsed().as_secs()), (succeeds, seconds), "{answers:?}");
        }
    }
}
