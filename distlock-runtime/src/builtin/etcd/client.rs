//! A minimal gRPC client for etcd, which handles framing, login, retries and error classification.
//!
//! All requests share one HTTP/2 connection to one member. If a request receives no reply, that
//! connection is retired, and the next connection attempt starts with a different member.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request::Builder;
use http::{Method, StatusCode};
use percent_encoding::percent_decode;
use prost::Message;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::Client;
use super::layout::Layout;
use super::messages::{
    Authenticate, Authenticated, KeyValue, Range, Txn, TxnAnswer, WatchRequest, Watched,
};
use crate::base::erased::boxed;
use crate::base::sync::Mutex;
use crate::builtin::Result;
use crate::builtin::net::http2::{Broken, Driver, Http2, Stream, broken, read_into};
use crate::builtin::net::link::{ConnectAttempt, Link};
use crate::builtin::net::names::Trial;
use crate::builtin::net::target::Target;
use crate::builtin::net::url::Host;
use crate::store::{Cause, StoreError};

const TXN: &str = "/etcdserverpb.KV/Txn";

/// The size of gRPC's message header: a compression flag, and the length in four bytes.
const FRAME_HEADER: usize = 5;

/// The limit on retries of a request that the server hasn't processed. Each retry uses a new
/// connection.
const MAX_RETRIES: usize = 3;

/// A connection to one member of the cluster.
pub(super) struct MemberConnection {
    http: Http2,
    /// The member's name, as shown in error messages.
    name: String,
    /// The auth token from the last login.
    token: Mutex<Option<String>>,
}

/// The reason why a gRPC request failed.
enum Failure {
    /// etcd has replied with a gRPC error.
    Status { code: u8, message: String },
    /// The transport has failed, or the reply isn't valid gRPC.
    Broken(Broken),
}

impl Client {
    /// Reads a range in a transaction of its own, outside the batches.
    pub(super) async fn get(&self, range: Range, time: Duration) -> Result<Vec<KeyValue>> {
        Ok(self
            .txn(&Txn::of(vec![range.get()]), time)
            .await?
            .take_range(0))
    }

    pub(super) async fn txn(&self, txn: &Txn, time: Duration) -> Result<TxnAnswer> {
        self.call(TXN, txn, time).await
    }

    /// Sends a unary request. If the auth token has expired, logs in again and retries. If the
    /// connection fails before the server has processed the request, retries on a new connection.
    pub(super) async fn call<A: Message + Default>(
        &self,
        path: &str,
        request: &impl Message,
        time: Duration,
    ) -> Result<A> {
        let body = frame(request);
        let mut retries = 0..MAX_RETRIES;
        loop {
            let member = self.link.get_within(time).await?;
            let mut answer = member.within(time, member.call(path, body.clone())).await?;

            if answer.as_ref().is_err_and(Failure::needs_login) {
                // Log in again and retry. If the login fails, report that nothing was applied,
                // because etcd rejected the original request.
                let logged_in = member.within(time, member.log_in(&self.target)).await;
                logged_in
                    .and_then(|logged_in| logged_in)
                    .map_err(StoreError::nothing_done)?;
                answer = member.within(time, member.call(path, body.clone())).await?;
            }

            let is_unprocessed =
                matches!(&answer, Err(Failure::Broken(broken)) if broken.is_unprocessed);
            let answer = answer.map_err(|failure| failure.explain(&member.name));
            if answer.as_ref().is_err_and(StoreError::is_unanswered) {
                // The member may have lost its quorum, so stop using this connection.
                member.retire();
            }

            if !is_unprocessed || retries.next().is_none() {
                return answer;
            }
        }
    }

    /// Opens one stream for all `watches`, and notifies `wakeup` of each message, including the
    /// confirmation that a watch has started. Returns `None` when the stream closes or can't be
    /// opened.
    pub(super) async fn watch(&self, watches: &[WatchRequest], wakeup: &Notify) -> Option<()> {
        let member = self.link.get().await.ok()?;
        let body = watches.iter().flat_map(frame).collect();
        let _counted = member.http.admit_watch()?;

        let (response, _open) = member
            .http
            .send(
                member.request("/etcdserverpb.Watch/Watch"),
                body,
                /* ends_stream */ false,
            )
            .await
            .ok()?;
        let mut stream = response.await.ok()?.into_body();
        let mut buffer = Vec::new();

        while read_into(&mut stream, &mut buffer).await.ok()? {
            while let Some(message) = unframe(&buffer) {
                if Watched::decode(message).ok()?.canceled {
                    return None;
                }
                buffer.drain(..FRAME_HEADER + message.len());
                wakeup.notify_one();
            }
        }
        None
    }
}

/// Creates the link to the cluster.
pub(super) fn link(target: Arc<Target>, layout: Layout, runtime: Handle) -> Link<MemberConnection> {
    Link::new(target.to_string(), move |attempt| {
        runtime.spawn(connect(attempt, target.clone(), layout.clone()));
    })
}

/// Connects to the first member that accepts the login and has a quorum, and serves that connection
/// until it ends.
async fn connect(attempt: ConnectAttempt<MemberConnection>, target: Arc<Target>, layout: Layout) {
    // Test the member with a linearizable read, which it can answer only if it has a quorum.
    let read = Txn::of(vec![layout.base().get()]);
    let greet = |stream| MemberConnection::open(stream, &target, &read);
    let trial_of = |host: &Host| trial(target.clone(), host.clone(), layout.ping());
    target.serve(attempt, greet, trial_of).await;
}

/// Returns a `Trial` that tests an address of `host` by logging in and sending `write`.
fn trial(target: Arc<Target>, host: Host, write: Txn) -> Trial {
    Arc::new(move |address| {
        let (target, host, write) = (target.clone(), host.clone(), write.clone());
        boxed(async move {
            let stream = target.open(&host, address).await?;
            MemberConnection::open(stream, &target, &write)
                .await
                .map(drop)
        })
    })
}

impl MemberConnection {
    /// Logs in over `stream`, and sends the transaction `first` to test the connection.
    async fn open(
        stream: Stream,
        target: &Target,
        first: &Txn,
    ) -> Result<(MemberConnection, Driver)> {
        let name = stream.peer.name.clone();
        let (http, driver) = Http2::open(stream).await?;
        let member = MemberConnection {
            http,
            name,
            token: Mutex::default(),
        };

        member.log_in(target).await?;
        member
            .call::<TxnAnswer>(TXN, frame(first))
            .await
            .map_err(|failure| failure.explain_greeting(&member.name))?;

        Ok((member, driver))
    }

    /// Fetches a new auth token, if credentials are configured and the cluster has authentication
    /// enabled.
    async fn log_in(&self, target: &Target) -> Result<()> {
        let Some((user, password)) = target.login().await? else {
            return Ok(());
        };

        // Omit the auth token, because etcd 3.4 rejects a login that includes an expired token.
        let request = grpc(&self.http, "/etcdserverpb.Auth/Authenticate");
        let token = match self
            .send::<Authenticated>(request, frame(&Authenticate { user, password }))
            .await
        {
            Ok(Authenticated { token }) => Some(token),
            Err(Failure::Status { message, .. })
                if message.contains("authentication is not enabled") =>
            {
                None
            }
            Err(failure) => return Err(failure.explain_greeting(&self.name)),
        };

        *self.token.lock() = token;
        Ok(())
    }

    async fn call<A: Message + Default>(&self, path: &str, body: Bytes) -> Result<A, Failure> {
        self.send(self.request(path), body).await
    }

    /// Starts a request with the current auth token.
    fn request(&self, path: &str) -> Builder {
        let request = grpc(&self.http, path);
        match &*self.token.lock() {
            Some(token) => request.header("token", token),
            None => request,
        }
    }

    async fn send<A: Message + Default>(
        &self,
        request: Builder,
        body: Bytes,
    ) -> Result<A, Failure> {
        let response = self
            .http
            .call(request, body)
            .await
            .map_err(Failure::Broken)?;

        let header = |name| Some(response.headers().get(name)?.as_bytes());
        let code = if response.status() == StatusCode::OK {
            header("grpc-status").and_then(|code| str::from_utf8(code).ok()?.parse().ok())
        } else {
            None
        };

        match code {
            Some(0) => unframe(response.body()).and_then(|message| A::decode(message).ok()),
            Some(code) => {
                let message = percent_decode(header("grpc-message").unwrap_or_default())
                    .decode_utf8_lossy()
                    .into();
                return Err(Failure::Status { code, message });
            }
            None => None,
        }
        .ok_or_else(|| {
            Failure::Broken(broken(format!(
                "received a response with HTTP status {} that is not a valid etcd response",
                response.status()
            )))
        })
    }
}

/// Starts building a gRPC request. The `hasleader` header tells a member to fail the request
/// immediately if it has no leader.
fn grpc(http: &Http2, path: &str) -> Builder {
    http.request(Method::POST, path)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("hasleader", "true")
}

/// Encodes a message with gRPC's header, without compression.
fn frame(message: &impl Message) -> Bytes {
    let length = u32::try_from(message.encoded_len()).unwrap_or(u32::MAX);
    [&[0][..], &length.to_be_bytes(), &message.encode_to_vec()]
        .concat()
        .into()
}

/// Returns the first message in `frames`, or `None` if it is incomplete.
fn unframe(frames: &[u8]) -> Option<&[u8]> {
    let ([_, length @ ..], rest) = frames.split_first_chunk::<FRAME_HEADER>()?;
    rest.get(..usize::try_from(u32::from_be_bytes(*length)).ok()?)
}

const NO_LEASE: &str = "requested lease not found";

/// The messages that identify transient errors. We match on the text because the status codes
/// differ between versions of etcd.
const TRANSIENT: [&str; 4] = [
    "too many requests",
    "auth store is old",
    "not supported for learner",
    NO_LEASE,
];

impl Failure {
    /// Returns `true` if the auth token is missing, expired or outdated.
    fn needs_login(&self) -> bool {
        let signs = [
            "invalid auth token",
            "revision of auth store is old",
            "user name is empty",
        ];
        matches!(self, Failure::Status { message, .. }
            if signs.iter().any(|sign| message.contains(sign)))
    }

    /// Converts to a `StoreError` of the right kind, with a fix where one is known.
    fn explain(self, name: &str) -> StoreError {
        let (code, message) = match self {
            Failure::Broken(broken) => return broken.explain(name),
            Failure::Status { code, message } => (code, message),
        };

        let text = format!("{name} returned an error: {message}");
        let fixes = [
            (
                "space exceeded",
                "run etcd with `--auto-compaction-retention=1h` (all clients lose access to \
                 compacted revisions), then compact the history, defragment the database and \
                 disarm the alarm",
            ),
            (
                "permission denied",
                "grant the etcd user `readwrite` permission on distlock's key prefix, with \
                 `etcdctl role grant-permission --prefix`",
            ),
            (
                "user name is empty",
                "add a username and password to the URL",
            ),
            (
                "too many operations",
                "set etcd's `--max-txn-ops` to at least 128, which is the default",
            ),
        ];

        // Match on the message, because etcd has no distinct status codes for these errors.
        let causes = [
            (NO_LEASE, Cause::LeaseNotFound),
            ("has been compacted", Cause::Compacted),
            ("permission denied", Cause::Forbidden),
            ("space exceeded", Cause::Full),
        ];

        let error = match (code, fixes.iter().find(|(sign, _)| message.contains(sign))) {
            (_, Some((_, fix))) => StoreError::permanent(format!("{text}; {fix}")),
            _ if TRANSIENT.iter().any(|sign| message.contains(sign)) => StoreError::transient(text),
            // etcd rejects a request with these codes, such as "invalid argument" and "not found".
            (3 | 5..=12 | 15 | 16, _) => StoreError::permanent(text),
            // After any other code, such as "unavailable", etcd may have applied the request.
            _ => StoreError::unanswered(text),
        };
        error.because(
            causes
                .into_iter()
                .find(|(sign, _)| message.contains(sign))
                .map(|(_, cause)| cause),
        )
    }

    /// Like [`explain`](Self::explain), but for the login and the first read. With TLS 1.3, a
    /// rejected client certificate is noticed only after the handshake, as a broken connection.
    fn explain_greeting(self, name: &str) -> StoreError {
        match self {
            Failure::Broken(Broken { why, .. }) if why.contains("ertificate") => {
                StoreError::permanent(format!(
                    "{name} rejected the client certificate, or requires one and none was sent \
                     ({why})"
                ))
            }
            Failure::Broken(Broken { why, .. }) => StoreError::transient(format!(
                "{name} closed the connection ({why}); check that etcd is listening on this \
                 port, and whether it requires TLS or a client certificate from a different CA"
            )),
            status @ Failure::Status { .. } => status.explain(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_from_a_learner_is_transient() {
        // etcd 3.4 returns code 14, and etcd 3.6 returns code 9.
        for code in [9, 14] {
            let refusal = Failure::Status {
                code,
                message: "etcdserver: rpc not supported for learner".to_owned(),
            };
            assert!(
                refusal.explain_greeting("a member").is_transient(),
                "{code}"
            );
        }
    }
}
