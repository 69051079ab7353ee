//! Opens a TCP, TLS or Unix stream to a server or a sentinel.

use std::sync::atomic::{AtomicBool, Ordering};

use redis::io::tcp::socket2::SockRef;
use redis::{ConnectionAddr, ConnectionInfo, RedisError};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::client::Setup;
use crate::base::erased::boxed;
use crate::builtin::net::dial::dial;
use crate::builtin::net::names::{NameWatch, Trial};
use crate::builtin::net::tls::Tls;
use crate::builtin::redis::protocol::errors::{lacks_tls, with_hint_at_start};

/// Set once we learn that the `redis` crate was built without TLS support for Tokio. The
/// application chooses that crate's features, and only a connection attempt reveals them.
static CRATE_LACKS_TLS: AtomicBool = AtomicBool::new(false);

/// The read and write halves of an open connection.
pub(super) struct Stream {
    pub(super) reader: Box<dyn AsyncRead + Send + Unpin>,
    pub(super) writer: Box<dyn AsyncWrite + Send + Unpin>,
}

impl Stream {
    pub(super) fn new(
        (reader, writer): (
            impl AsyncRead + Send + Unpin + 'static,
            impl AsyncWrite + Send + Unpin + 'static,
        ),
    ) -> Stream {
        Stream {
            reader: Box::new(reader),
            writer: Box::new(writer),
        }
    }
}

/// Opens a stream, and runs the handshake `greet` on it. Returns the result for the first of the
/// host's addresses that works. The caller applies the timeout.
///
/// `greet` receives `None` if the `redis` crate must open the connection. This happens when only
/// that crate has the certificates, either from the application's client or as compiled-in roots.
pub(super) async fn connect<T: Send, F: Future<Output = Result<T, RedisError>> + Send>(
    info: &ConnectionInfo,
    setup: &Setup,
    trial: Trial,
    greet: impl Fn(Option<Stream>, NameWatch) -> F + Sync,
) -> Result<T, RedisError> {
    let greet = |stream, peer| boxed(greet(stream, peer));
    match boxed(connect_once(info, setup, &trial, &greet)).await {
        Err(error) if lacks_tls(&error) => {
            CRATE_LACKS_TLS.store(true, Ordering::Relaxed);
            boxed(connect_once(info, setup, &trial, &greet)).await
        }
        connected => connected,
    }
}

async fn connect_once<T: Send, F: Future<Output = Result<T, RedisError>> + Send>(
    info: &ConnectionInfo,
    setup: &Setup,
    trial: &Trial,
    greet: &(impl Fn(Option<Stream>, NameWatch) -> F + Sync),
) -> Result<T, RedisError> {
    // If the host name starts resolving to a new address, `trial` checks that the server there is
    // usable before we switch to it (see `trial.rs`).
    let with_hint = |error| with_hint_at_start(error, info.addr());
    let (host, port) = match info.addr() {
        ConnectionAddr::TcpTls { host, port, .. } if own_tls(setup).is_none() => {
            let peer = setup.names.watch_all(host, *port, trial.clone()).await;
            return greet(None, peer).await.map_err(with_hint);
        }
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
            (host, *port)
        }
        #[cfg(unix)]
        ConnectionAddr::Unix(path) => {
            let stream = Stream::new(tokio::net::UnixStream::connect(path).await?.into_split());
            return greet(Some(stream), NameWatch::default())
                .await
                .map_err(with_hint);
        }
        _ => return greet(None, NameWatch::default()).await.map_err(with_hint),
    };

    let greet_address = |tcp: TcpStream| async move {
        let address = tcp.peer_addr()?;

        // If we already use another address for this host, first check that the new address is
        // usable (see `trial.rs`). The handshake isn't enough, because it also succeeds on a
        // replica.
        let admitted = boxed(setup.names.admit(host, address)).await;
        admitted.map_err(|error| std::io::Error::other(error.to_string()))?;

        let peer = setup.names.watch(host, address, trial.clone());
        greet(over_tcp(tcp, info, setup).await?, peer).await
    };

    let time = setup.config.connect_timeout();
    let addresses = setup.names.addresses(host, port, time).await;
    let addresses = addresses.map_err(|error| with_hint(error.into()))?;

    let dialed = dial(addresses, time, RedisError::from, greet_address).await;
    dialed.map_err(|errors| {
        // Report the most informative error. A reply from the server is more useful than a refused
        // connection, which may just come from trying `::1` for `localhost`.
        let error = errors
            .into_iter()
            .min_by_key(|error| (error.is_connection_refusal(), error.is_io_error()));
        with_hint(error.unwrap_or_else(|| {
            std::io::Error::other("the host name did not resolve to any address").into()
        }))
    })
}

/// Applies the TCP settings in `info` to a connection, and runs the TLS handshake if `info` uses
/// TLS. Returns `None` if the `redis` crate must open the connection instead.
pub(super) async fn over_tcp(
    tcp: TcpStream,
    info: &ConnectionInfo,
    setup: &Setup,
) -> std::io::Result<Option<Stream>> {
    if let Some(keepalive) = info.tcp_settings().keepalive() {
        SockRef::from(&tcp).set_tcp_keepalive(keepalive)?;
    }
    #[cfg(target_os = "linux")]
    SockRef::from(&tcp).set_tcp_user_timeout(info.tcp_settings().user_timeout())?;

    match (info.addr(), own_tls(setup)) {
        (ConnectionAddr::TcpTls { host, .. }, Some(tls)) => secure(tls, host, tcp).await,
        (ConnectionAddr::TcpTls { .. }, None) => Ok(None),
        _ => Ok(Some(Stream::new(tcp.into_split()))),
    }
}

/// Returns our own TLS settings, or `None` if the `redis` crate must open the connection. If the
/// application passed its own client and enabled TLS in the `redis` crate, we leave TLS to that
/// crate.
fn own_tls(setup: &Setup) -> Option<&Tls> {
    let is_ours = !setup.has_own_client || CRATE_LACKS_TLS.load(Ordering::Relaxed);
    if is_ours { setup.tls.as_ref() } else { None }
}

/// Runs the TLS handshake.
///
/// If TLS can't be set up or the certificate's issuer is unknown, returns `None` so that the
/// `redis` crate can try its own root certificates. This fallback applies only if no certificates
/// are configured, and is skipped once we know that the crate has no TLS support.
#[cfg(feature = "tls-no-provider")]
async fn secure(tls: &Tls, host: &str, tcp: TcpStream) -> std::io::Result<Option<Stream>> {
    use std::io::Error;

    let certificates = tls.certificates();
    let has_fallback = certificates.roots.is_none()
        && certificates.client.is_none()
        && !CRATE_LACKS_TLS.load(Ordering::Relaxed);
    let (config, name) = match (tls.config(), host.to_owned().try_into()) {
        (Ok(config), Ok(name)) => (config, name),
        _ if has_fallback => return Ok(None),
        (Err(error), _) => return Err(Error::other(error)),
        (_, Err(_)) => {
            return Err(Error::other("the host name is not a valid TLS server name"));
        }
    };

    let unknown = rustls::Error::from(rustls::CertificateError::UnknownIssuer);
    match tokio_rustls::TlsConnector::from(config)
        .connect(name, tcp)
        .await
    {
        Err(error)
            if has_fallback
                && error.get_ref().and_then(|cause| cause.downcast_ref()) == Some(&unknown) =>
        {
            Ok(None)
        }
        stream => Ok(Some(Stream::new(tokio::io::split(stream?)))),
    }
}

#[cfg(not(feature = "tls-no-provider"))]
fn secure(_: &Tls, _: &str, _: TcpStream) -> std::future::Ready<std::io::Result<Option<Stream>>> {
    std::future::ready(Ok(None))
}
