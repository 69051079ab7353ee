//! HTTP/2, for etcd's gRPC and for the Kubernetes API.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::request::Builder;
use http::{HeaderMap, Method, Request, StatusCode};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::Reply;
use super::link::Task;
use super::target::{Host, Target};
use crate::gauge::{Counted, Gauge};
use crate::store::StoreError;
use crate::stores::certificates::hint;
use crate::stores::handshake::handshake;
use crate::stores::tls::{Trust, config};

/// After this time, the next server is tried beside a silent one.
const HEAD_START: Duration = Duration::from_millis(250);

/// How many bytes of one answer may be in flight.
pub(crate) const STREAM_WINDOW: u32 = 256 << 10;

/// No answer that distlock asks for is nearly as long.
const LONGEST_BODY: usize = 256 << 20;

/// Why a request has failed that crossed a GOAWAY, or whose stream was refused. The server hasn't looked at it, so it can be sent again.
pub(crate) const UNPROCESSED: &str = "the server takes no more requests on it";

pub(crate) struct Http2 {
    sender: SendRequest<Bytes>,
    origin: String,
    watches: Gauge,
    _task: Task,
}

/// Ends with the connection.
pub(crate) type Driver = JoinHandle<()>;

pub(crate) struct Response {
    pub(crate) status: StatusCode,
    /// With the trailers.
    pub(crate) headers: HeaderMap,
    pub(crate) body: Vec<u8>,
}

trait Socket: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> Socket for T {}

/// Connects to the first server that passes `greet`. It begins at `next`, and leaves that behind the server that it chose.
pub(crate) async fn connect<C, F: Future<Output = Reply<C>>>(
    target: &Target,
    next: &AtomicUsize,
    greet: impl Fn(Http2, String) -> F,
) -> Reply<(C, Driver)> {
    let (tls, greet) = (&tls(target)?, &greet);
    let open = async |index: usize, host: &Host| {
        let name = format!("{} at {host}", target.store);
        let (http, driver) = Http2::open(host, tls.as_ref()).await.map_err(|why| unreachable(&name, &why))?;
        let greeted = greet(http, name).await?;
        next.store(index + 1, Ordering::Relaxed);
        Ok((greeted, driver))
    };
    let first = next.fetch_add(1, Ordering::Relaxed) % target.hosts.len();
    let mut hosts = target.hosts.iter().enumerate().cycle().skip(first).take(target.hosts.len());
    let (mut pending, mut errors) = (FuturesUnordered::new(), Vec::<StoreError>::new());
    loop {
        if let Some((index, host)) = hosts.next() {
            pending.push(handshake(target.connect_timeout, open(index, host)));
        }
        match timeout(HEAD_START, pending.next()).await {
            Ok(Some(Some(Ok(connected)))) => return Ok(connected),
            Ok(Some(Some(Err(error)))) => errors.push(error),
            Ok(None) => return Err(target.unreachable(errors)),
            Ok(Some(None)) | Err(_) => {}
        }
    }
}

fn tls(target: &Target) -> Reply<Option<TlsConnector>> {
    if !target.is_tls {
        return Ok(None);
    }
    let config = target.certificates().and_then(|certificates| config(Trust::AuthorityAndName, &certificates, b"h2"));
    config.map(|config| Some(Arc::new(config).into())).map_err(|error| StoreError::permanent(error.to_string()))
}

/// Explains why there is no connection.
fn unreachable(name: &str, why: &str) -> StoreError {
    let fix = match why {
        _ if why.contains("UnknownIssuer") => "; name the server's authority with `?cacert=`",
        _ if why.contains("handshake eof") => "; check whether this port has TLS",
        _ => hint(why),
    };
    let text = format!("{name} could not be connected to ({why}){fix}");
    if why.to_ascii_lowercase().contains("certificate") {
        StoreError::permanent(text)
    } else {
        StoreError::transient(text)
    }
}

impl Http2 {
    async fn open(host: &Host, tls: Option<&TlsConnector>) -> Result<(Http2, Driver), String> {
        let tcp = TcpStream::connect((host.name.as_str(), host.port)).await.map_err(text)?;
        tcp.set_nodelay(true).map_err(text)?;
        let socket: Pin<Box<dyn Socket>> = match tls {
            None => Box::pin(tcp),
            Some(tls) => {
                let name = ServerName::try_from(host.name.clone()).map_err(text)?;
                Box::pin(tls.connect(name, tcp).await.map_err(|why| format!("TLS: {why}"))?)
            }
        };
        let mut builder = h2::client::Builder::new();
        // A watch that nobody polls must not use up the connection's window, and each that ends is a reset.
        builder.initial_connection_window_size(1 << 30).initial_window_size(STREAM_WINDOW);
        builder.max_concurrent_reset_streams(4_096).max_local_error_reset_streams(None).enable_push(false);
        let (sender, connection) = builder.handshake(socket).await.map_err(text)?;
        let driver = tokio::spawn(async { drop(connection.await) });
        let origin = format!("{}://{host}", if tls.is_some() { "https" } else { "http" });
        Ok((Http2 { sender, origin, watches: Gauge::default(), _task: Task::of(&driver) }, driver))
    }

    pub(crate) fn request(&self, method: Method, path: &str) -> Builder {
        let request = Request::builder().method(method).uri(format!("{}{path}", self.origin));
        request.header("user-agent", concat!("distlock/", env!("CARGO_PKG_VERSION")))
    }

    /// Counts a watch. A proxy may allow few streams, so watches get half of them, and renewals always have one.
    pub(crate) fn admit_watch(&self) -> Option<Counted> {
        (self.watches.get() < self.sender.current_max_send_streams() / 2).then(|| self.watches.count())
    }

    /// Sends a request, and reads its whole answer.
    pub(crate) async fn call(&self, request: Builder, body: Bytes) -> Result<Response, String> {
        let (response, _stream) = self.send(request, body, true).await?;
        let (head, mut stream) = response.await.map_err(unsent)?.into_parts();
        let mut response = Response { status: head.status, headers: head.headers, body: Vec::new() };
        while read_into(&mut stream, &mut response.body).await? {}
        response.headers.extend(stream.trailers().await.map_err(text)?.unwrap_or_default());
        Ok(response)
    }

    /// Begins a request. Unless `is_whole`, it goes on until both results are dropped.
    pub(crate) async fn send(
        &self,
        request: Builder,
        body: Bytes,
        is_whole: bool,
    ) -> Result<(ResponseFuture, SendStream<Bytes>), String> {
        // The error would quote the header.
        let request = request.body(()).map_err(|_| "the token has characters that HTTP doesn't allow")?;
        let mut sender = self.sender.clone().ready().await.map_err(|_| UNPROCESSED)?;
        let (response, mut stream) = sender.send_request(request, body.is_empty() && is_whole).map_err(unsent)?;
        if !body.is_empty() {
            // A server may answer before it has read the body.
            let _ = stream.send_data(body, is_whole);
        }
        Ok((response, stream))
    }
}

/// Appends the next chunk of a body. Returns `false` at its end.
pub(crate) async fn read_into(stream: &mut RecvStream, body: &mut Vec<u8>) -> Result<bool, String> {
    let Some(chunk) = stream.data().await.transpose().map_err(text)? else { return Ok(false) };
    stream.flow_control().release_capacity(chunk.len()).map_err(text)?;
    body.extend_from_slice(&chunk);
    if body.len() > LONGEST_BODY { Err("the answer is too long".to_owned()) } else { Ok(true) }
}

fn unsent(error: h2::Error) -> String {
    let refusal = if error.is_go_away() { h2::Reason::NO_ERROR } else { h2::Reason::REFUSED_STREAM };
    if error.is_remote() && error.reason() == Some(refusal) { UNPROCESSED.to_owned() } else { text(error) }
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
