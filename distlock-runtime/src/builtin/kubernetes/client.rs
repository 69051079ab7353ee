//! The HTTP client for the API server.
//!
//! It uses HTTP/2, and falls back to HTTP/1.1 for a proxy that supports nothing else.

use std::future::pending;
use std::sync::Arc;

use bytes::Bytes;
use http::request::Builder;
use http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use tokio::runtime::Handle;

use crate::base::gauge::Gauge;
use crate::base::sync::Mutex;
use crate::builtin::Result;
use crate::builtin::net::http2::{
    BAD_TOKEN, Broken, Driver, Http2, MAX_BODY_BYTES, Peer, Response, Stream, USER_AGENT, broken,
    read_into, unprocessed,
};
use crate::builtin::net::link::Task;
use crate::builtin::net::target::Target;
use crate::store::StoreError;

/// The maximum number of idle HTTP/1.1 connections and, separately, of connections with a watch.
/// Any additional waiters poll.
const MAX_CONNECTIONS: usize = 32;

/// The handle of one HTTP/1.1 connection.
type Sender = SendRequest<Full<Bytes>>;

/// A client of one API server, in the protocol that the server has chosen.
pub(super) enum Client {
    Http2(Http2),
    Http1(Http1),
}

/// A pool of HTTP/1.1 connections to one address. Each request has a connection to itself.
pub(super) struct Http1 {
    target: Arc<Target>,
    peer: Peer,
    idle: Mutex<Vec<Sender>>,
    /// Counts the open watches.
    watches: Gauge,
    /// The runtime of the store's thread, which drives all connections.
    runtime: Handle,
}

impl Client {
    /// Starts the protocol that ALPN has chosen. Without TLS, that is HTTP/1.1.
    pub(super) async fn open(stream: Stream, target: &Arc<Target>) -> Result<(Client, Driver)> {
        if stream.is_http2 {
            let (http, driver) = Http2::open(stream).await?;
            return Ok((Client::Http2(http), driver));
        }

        let peer = stream.peer.clone();
        let idle = Mutex::new(vec![sender(stream).await?]);
        let http = Http1 {
            target: target.clone(),
            peer,
            idle,
            watches: Gauge::default(),
            runtime: Handle::current(),
        };

        // The pool outlives its individual connections, so give it a driver that never finishes.
        Ok((Client::Http1(http), tokio::spawn(pending())))
    }

    pub(super) fn request(&self, method: Method, path: &str) -> Builder {
        match self {
            Client::Http2(http) => http.request(method, path),
            Client::Http1(http) => Request::builder()
                .method(method)
                .uri(path)
                .header("user-agent", USER_AGENT)
                .header("host", http.peer.host.to_string()),
        }
    }

    /// Sends a request, and reads the whole reply.
    pub(super) async fn call(&self, request: Builder, body: Bytes) -> Result<Response, Broken> {
        let http = match self {
            Client::Http2(http) => return http.call(request, body).await,
            Client::Http1(http) => http,
        };

        let (response, sender) = http.send(request, body).await?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, MAX_BODY_BYTES)
            .collect()
            .await
            .map_err(broken)?
            .to_bytes()
            .into();

        let mut idle = http.idle.lock();
        if idle.len() < MAX_CONNECTIONS {
            idle.push(sender);
        }
        Ok(Response::from_parts(head, body))
    }

    /// Runs a watch. Calls `on_event` when the watch has begun, and for each chunk of its body.
    /// Returns the status and headers when the reply ends, or `None` if the connection has broken
    /// or has too many watches.
    pub(super) async fn watch(
        &self,
        request: Builder,
        on_event: impl Fn(),
    ) -> Option<(StatusCode, HeaderMap)> {
        let head = match self {
            Client::Http2(http) => {
                let _counted = http.admit_watch()?;
                let (response, _open) = http
                    .send(request, Bytes::new(), /* ends_stream */ true)
                    .await
                    .ok()?;
                let (head, mut events) = response.await.ok()?.into_parts();

                let mut is_open = head.status.is_success();
                while is_open {
                    on_event();
                    is_open = read_into(&mut events, &mut Vec::new()).await.ok()?;
                }
                head
            }
            Client::Http1(http) => {
                if http.watches.get() >= MAX_CONNECTIONS {
                    return None;
                }

                let _counted = http.watches.count();
                let (response, _open) = http.send(request, Bytes::new()).await.ok()?;
                let (head, mut events) = response.into_parts();

                let mut is_open = head.status.is_success();
                while is_open {
                    on_event();
                    is_open = events.frame().await.transpose().ok()?.is_some();
                }
                head
            }
        };
        Some((head.status, head.headers))
    }
}

impl Http1 {
    /// Sends a request on an idle or new connection. Returns the connection with the reply, so that
    /// the caller can reuse it after reading the body.
    async fn send(
        &self,
        request: Builder,
        body: Bytes,
    ) -> Result<(http::Response<Incoming>, Sender), Broken> {
        let request = request
            .body(Full::new(body))
            .map_err(|_| broken(BAD_TOKEN))?;

        let idle = {
            let mut idle = self.idle.lock();
            idle.retain(|sender| !sender.is_closed());
            idle.pop()
        };
        let mut sender = if let Some(sender) = idle {
            sender
        } else {
            self.connect().await?
        };

        sender.ready().await.map_err(unprocessed)?;
        match sender.try_send_request(request).await {
            Ok(response) => Ok((response, sender)),
            // hyper returns the request if it hasn't been written.
            Err(error) if error.message().is_some() => Err(unprocessed(error.into_error())),
            Err(error) => Err(broken(error.into_error())),
        }
    }

    /// Opens another connection on the store's thread, so that the connection doesn't depend on the
    /// caller's runtime.
    async fn connect(&self) -> Result<Sender, Broken> {
        let target = self.target.clone();
        let peer = self.peer.clone();
        let connecting = self.runtime.spawn(async move {
            let stream = target.open(&peer.host, peer.address).await;
            sender(stream.map_err(unprocessed)?)
                .await
                .map_err(unprocessed)
        });

        let _task = Task::of(&connecting);
        connecting.await.map_err(unprocessed)?
    }
}

/// Starts HTTP/1.1 on a stream. The connection ends when the returned sender is dropped.
async fn sender(Stream { socket, peer, .. }: Stream) -> Result<Sender> {
    let failed =
        |error| StoreError::transient(format!("failed to connect to {} ({error})", peer.name));
    let (sender, connection) = handshake(TokioIo::new(socket)).await.map_err(failed)?;
    tokio::spawn(connection);
    Ok(sender)
}
