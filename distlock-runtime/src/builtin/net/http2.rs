//! The HTTP/2 client used for etcd's gRPC API and the Kubernetes API, and the code that connects
//! both stores to a server.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::future::select;
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::request::Builder;
use http::{Method, Request};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;

use super::certificates::hint;
use super::dial::{connect, dial, first_of, handshake};
use super::link::{ConnectAttempt, Connection, Task};
use super::names::Trial;
use super::target::Target;
use super::tls::is_about_certificates;
use super::url::Host;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::base::gauge::{Counted, Gauge};
use crate::builtin::Result;
use crate::store::StoreError;

/// The flow control window of a stream: how many bytes of one reply may be in flight.
pub(crate) const STREAM_WINDOW: u32 = 256 << 10;

/// The maximum size of a response body. This is far larger than any response that distlock expects.
pub(crate) const MAX_BODY_BYTES: usize = 256 << 20;

/// The error message for a request that can't be built. We don't use the `http` crate's error,
/// which would quote the header that contains the token.
pub(crate) const BAD_TOKEN: &str =
    "the authentication token contains characters that aren't allowed in an HTTP header";

pub(crate) const USER_AGENT: &str = concat!("distlock/", env!("CARGO_PKG_VERSION"));

/// One HTTP/2 connection, which is closed when this value is dropped.
pub(crate) struct Http2 {
    sender: SendRequest<Bytes>,
    /// The scheme, host and port, which come before each path.
    origin: String,
    /// Counts the open watches.
    watches: Gauge,
    _task: Task,
}

/// The task that performs a connection's I/O. It finishes when the connection closes.
pub(crate) type Driver = JoinHandle<()>;

/// A complete reply. Its headers include the trailers.
pub(crate) type Response = http::Response<Vec<u8>>;

/// A transport failure that left a request without a reply.
pub(crate) struct Broken {
    pub(crate) why: String,
    /// Whether the server is known not to have processed the request, so that a retry is safe. For
    /// example, the request raced with a graceful GOAWAY, or its stream was refused.
    pub(crate) is_unprocessed: bool,
}

impl Broken {
    pub(crate) fn explain(&self, server: &str) -> StoreError {
        StoreError::interrupted(format!("the connection to {server} failed ({})", self.why))
    }
}

/// A byte stream, with or without TLS.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> Socket for T {}

/// A connection that has completed its TLS handshake, if any, but hasn't started HTTP yet.
pub(crate) struct Stream {
    pub(crate) socket: Pin<Box<dyn Socket>>,
    pub(crate) peer: Peer,
    /// Whether HTTP/2 was negotiated through ALPN.
    pub(crate) is_http2: bool,
}

/// The server at the other end of a connection.
#[derive(Clone)]
pub(crate) struct Peer {
    pub(crate) host: Host,
    pub(crate) address: SocketAddr,
    /// The server, for messages. For example `etcd at host:2379`.
    pub(crate) name: String,
    scheme: &'static str,
}

impl Target {
    /// Connects to the first server for which `greet` succeeds, and drives that connection until it
    /// closes. The next call starts with the following server in the list.
    ///
    /// `trial` creates the [`Trial`] that tests a host's new address after a DNS change.
    pub(crate) async fn serve<C: Send, F: Future<Output = Result<(C, Driver)>> + Send>(
        &self,
        attempt: ConnectAttempt<C>,
        greet: impl Fn(Stream) -> F + Sync,
        trial: impl Fn(&Host) -> Trial + Sync,
    ) {
        let (greet, trial) = (&greet, &trial);
        let time = self.connect_timeout;
        let mut hosts: Vec<_> = self.hosts.iter().cloned().enumerate().collect();
        hosts.rotate_left(self.next_host.fetch_add(1, Ordering::Relaxed) % self.hosts.len());

        let open = |(index, host): (usize, Host)| async move {
            let (host, begin) = (&host, Time::now());
            let failed = |error| self.not_connected(host, &error);
            let greet_address = |tcp| async move {
                let stream = self.secure(host, tcp).await?;
                let address = stream.peer.address;
                let peer = self.names.watch(&host.name, address, trial(host));
                Ok((greet(stream).await?, peer))
            };
            let dialed = async {
                let addresses = self.names.addresses(&host.name, host.port, time).await;
                dial(addresses.map_err(failed)?, time, failed, greet_address)
                    .await
                    .map_err(StoreError::of_all)
            };

            // The error is `None` if the server didn't respond. `unreachable` reports all such
            // servers in a single message.
            let ((client, driver), peer) = handshake(time, boxed(dialed)).await.ok_or(None)??;
            self.next_host.store(index + 1, Ordering::Relaxed);

            let name = format!("{} at {host}", self.store);
            let connection = Connection::new(client, name, self.tolerance(begin));
            Ok::<_, Option<StoreError>>((connection, driver, peer))
        };

        match first_of(hosts, time, |_| false, open).await {
            Ok((connection, driver, peer)) => {
                let _task = Task::of(&driver);
                let following = pin!(connection.retire_when_moved(&peer));
                attempt
                    .serve(connection.clone(), select(driver, following))
                    .await;
            }
            Err(errors) => attempt.fail(self.unreachable(errors.into_iter().flatten().collect())),
        }
    }

    /// Opens a stream to one address of `host`.
    pub(crate) async fn open(&self, host: &Host, address: SocketAddr) -> Result<Stream> {
        let tcp = connect(address).await;
        let tcp = tcp.map_err(|error| self.not_connected(host, &error))?;
        self.secure(host, tcp).await
    }

    /// Does the TLS handshake on `tcp`, if the target uses TLS.
    async fn secure(&self, host: &Host, tcp: TcpStream) -> Result<Stream> {
        let failed = |error| self.not_connected(host, &error);
        let address = tcp.peer_addr().map_err(failed)?;
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let peer = Peer {
            host: host.clone(),
            address,
            name: format!("{} at {host}", self.store),
            scheme,
        };

        let Some(tls) = &self.tls else {
            return Ok(Stream {
                socket: Box::pin(tcp),
                peer,
                is_http2: false,
            });
        };

        let connector = TlsConnector::from(
            tls.config()
                .map_err(|error| StoreError::permanent(error.to_string()))?,
        );
        let name = ServerName::try_from(host.name.clone())
            .map_err(io::Error::other)
            .map_err(failed)?;

        let socket = connector.connect(name, tcp).await.map_err(failed)?;
        let is_http2 = socket.get_ref().1.alpn_protocol() == Some(b"h2");
        Ok(Stream {
            socket: Box::pin(socket),
            peer,
            is_http2,
        })
    }

    /// Converts the error from a connection attempt, and adds advice if we know a fix. Only
    /// certificate errors are permanent.
    fn not_connected(&self, host: &Host, error: &io::Error) -> StoreError {
        let why = error.to_string();
        let fix = match error.kind() {
            io::ErrorKind::UnexpectedEof => "; check whether the server uses TLS on this port",
            _ => hint(&why),
        };

        let text = format!("failed to connect to {} at {host} ({why}){fix}", self.store);
        if is_about_certificates(error) {
            StoreError::permanent(text)
        } else {
            StoreError::transient(text)
        }
    }
}

impl Http2 {
    /// Does the HTTP/2 handshake, and spawns the driver on the current runtime.
    pub(crate) async fn open(Stream { socket, peer, .. }: Stream) -> Result<(Http2, Driver)> {
        let mut builder = h2::client::Builder::new();
        // Use a large connection window, so that watches that aren't being polled can't exhaust it.
        // Also raise the limits on stream resets, because dropping a watch resets its stream.
        builder
            .initial_connection_window_size(1 << 30)
            .initial_window_size(STREAM_WINDOW)
            .max_concurrent_reset_streams(4_096)
            .max_local_error_reset_streams(None)
            .enable_push(false);

        let failed =
            |error| StoreError::transient(format!("failed to connect to {} ({error})", peer.name));
        let (sender, connection) = builder.handshake(socket).await.map_err(failed)?;
        let driver = tokio::spawn(async { drop(connection.await) });

        let origin = format!("{}://{}", peer.scheme, peer.host);
        Ok((
            Http2 {
                sender,
                origin,
                watches: Gauge::default(),
                _task: Task::of(&driver),
            },
            driver,
        ))
    }

    pub(crate) fn request(&self, method: Method, path: &str) -> Builder {
        Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.origin))
            .header("user-agent", USER_AGENT)
    }

    /// Registers a new watch, or returns `None` if there are too many. A proxy may allow only a few
    /// concurrent streams, so watches may use at most half, leaving the rest for renewals and other
    /// requests.
    pub(crate) fn admit_watch(&self) -> Option<Counted> {
        (self.watches.get() < self.sender.current_max_send_streams() / 2)
            .then(|| self.watches.count())
    }

    /// Sends a request, and reads the whole reply.
    pub(crate) async fn call(&self, request: Builder, body: Bytes) -> Result<Response, Broken> {
        let (response, _stream) = self.send(request, body, /* ends_stream */ true).await?;
        let (mut head, mut stream) = response.await.map_err(classify)?.into_parts();

        let mut body = Vec::new();
        while read_into(&mut stream, &mut body).await? {}
        head.headers
            .extend(stream.trailers().await.map_err(broken)?.unwrap_or_default());

        Ok(Response::from_parts(head, body))
    }

    /// Starts a request, and sends its `body`.
    ///
    /// If `ends_stream` is `false`, the stream stays open until both returned halves are dropped.
    pub(crate) async fn send(
        &self,
        request: Builder,
        body: Bytes,
        ends_stream: bool,
    ) -> Result<(ResponseFuture, SendStream<Bytes>), Broken> {
        let request = request.body(()).map_err(|_| broken(BAD_TOKEN))?;
        let mut sender = self.sender.clone().ready().await.map_err(unprocessed)?;

        let (response, mut stream) = sender
            .send_request(request, body.is_empty() && ends_stream)
            .map_err(classify)?;

        if !body.is_empty() {
            // Ignore an error: a server may reply and close the stream before it has read the body.
            let _ = stream.send_data(body, ends_stream);
        }
        Ok((response, stream))
    }
}

/// Appends the next chunk of a body, and frees its part of the flow control window. Returns `false`
/// at the end of the body.
pub(crate) async fn read_into(stream: &mut RecvStream, body: &mut Vec<u8>) -> Result<bool, Broken> {
    let Some(chunk) = stream.data().await.transpose().map_err(broken)? else {
        return Ok(false);
    };

    stream
        .flow_control()
        .release_capacity(chunk.len())
        .map_err(broken)?;

    body.extend_from_slice(&chunk);
    if body.len() > MAX_BODY_BYTES {
        Err(broken("the response is too large"))
    } else {
        Ok(true)
    }
}

/// Converts an error that occurred before the response arrived. A graceful GOAWAY or
/// `REFUSED_STREAM` from the server means that the request wasn't processed.
fn classify(error: h2::Error) -> Broken {
    let refusal = if error.is_go_away() {
        h2::Reason::NO_ERROR
    } else {
        h2::Reason::REFUSED_STREAM
    };
    if error.is_remote() && error.reason() == Some(refusal) {
        unprocessed(error)
    } else {
        broken(error)
    }
}

/// Returns a failure after which a retry is safe.
pub(crate) fn unprocessed(why: impl Display) -> Broken {
    Broken {
        is_unprocessed: true,
        ..broken(why)
    }
}

/// Returns a failure after which the request may have been processed.
pub(crate) fn broken(why: impl Display) -> Broken {
    Broken {
        why: why.to_string(),
        is_unprocessed: false,
    }
}
