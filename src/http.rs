//! Tower layers for axum, tonic and other servers.
//!
//! This module requires the `tower` Cargo feature.
//!
//! [`FinishLayer`] lets a locked function finish even if the client disconnects. Add it to every
//! server that calls locked functions.
//!
//! [`IdempotencyLayer`] runs each request that has an `Idempotency-Key` header once, and replays
//! the response to retries:
//!
//! ```
//! use axum::Router;
//! use axum::http::request::Parts;
//! use axum::routing::post;
//! use distlock::LockManager;
//! use distlock::http::{FinishLayer, IdempotencyLayer};
//!
//! /// Your authentication puts this into the request.
//! #[derive(Clone)]
//! struct User { id: u64 }
//!
//! fn app(locks: LockManager) -> Router {
//!     let once = IdempotencyLayer::new(locks, "api", |request: &Parts| {
//!         Some(request.extensions.get::<User>()?.id.to_string())
//!     });
//!
//!     // If the handler fails after it has posted the comment, a retry must not post it again.
//!     let once = once.at_most_once(true).required(true);
//!     Router::new()
//!         .route("/comments", post(async || "posted"))
//!         .route_layer(once)
//!         .layer(FinishLayer::new())
//! }
//! ```
//!
//! Put authentication, rate limits, CORS, compression and timeouts outside `IdempotencyLayer`,
//! because a replayed response skips everything inside the layer. See `docs/reference/http.md` for
//! all status codes and headers.

mod finish;
mod choice;
mod service;
mod request;
mod key;
mod saved;
mod body;
mod client;
mod relay;
mod recorder;
mod problem;

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use http::header::RETRY_AFTER;
use http::{Method, Uri, request::Parts, response};
use sha2::{Digest, Sha256};

pub use self::choice::{AtMostOnceChosen, NeedsAtMostOnceTrueOrFalse};
pub use self::finish::{Finish, FinishLayer};
pub use self::saved::SavedResponse;
pub use self::service::{Idempotency, ResponseFuture};
use crate::{IdempotentRequest, LockError, LockManager, OnLost};

/// The name under which the layer saves all of its results.
const NAME: &str = "distlock http";

/// A layer that deduplicates requests by their `Idempotency-Key` header.
///
/// The layer runs each `POST` or `PATCH` request that has this header once, across all your
/// processes. Later requests with the same key receive the first response. The handler can find its
/// [`Lease`](crate::Lease) in the request's extensions.
///
/// Before you can use the layer, you must choose whether a retry may run a handler that has failed,
/// by calling [`at_most_once`](Self::at_most_once). The type parameter records that choice, and
/// you don't normally need to name it.
///
/// If the client disconnects, the handler keeps running in its own task, where it can't access your
/// task-local values. Call [`LockManager::shutdown`] before your program exits, so that these
/// handlers can finish.
///
/// The request and response body types must both implement `From<Bytes>`, as axum's body does.
///
/// Unless the response has axum 0.8's body type, the layer neither saves streams nor forwards
/// trailers. If a response has a `Content-Length`, the layer reads the whole body before it
/// responds. A retry that arrives while a stream is being recorded receives 409. A request's
/// trailers reach the handler only if the request has axum's body type.
///
/// If the client of a stream disconnects, the layer keeps recording the stream until
/// [`max_hold`](Self::max_hold), or for one [`ttl`](Self::ttl) if there is no `max_hold`. It then
/// drops the stream, and a retry receives 500.
///
/// The layer doesn't support gRPC. If it would protect a gRPC request, it responds with 500
/// instead, and the handler doesn't run.
///
/// Clients may put the key in double quotes, so `"a"` and `a` are the same key. Only a quoted key
/// can contain spaces. Any parameters after a quoted key, as in `"a";v=1`, are ignored.
#[derive(Clone)]
#[must_use = "a layer does nothing unless you add it to a service"]
pub struct IdempotencyLayer<Choice = AtMostOnceChosen> {
    config: Config,
    choice: PhantomData<Choice>,
}

/// The options of a layer, which its `new` and its setters document.
#[derive(Clone)]
struct Config {
    locks: LockManager,
    name: String,
    scope: Arc<Scope>,
    methods: Vec<Method>,
    is_required: bool,
    keep: Duration,
    ttl: Option<Duration>,
    wait: Option<Duration>,
    max_hold: Option<Duration>,
    on_lost: OnLost,
    at_most_once: bool,
    keep_doubt: Option<Duration>,
    definite: Arc<dyn Fn(&response::Parts) -> bool + Send + Sync>,
    max_request: usize,
    max_response: usize,
    save_if: Arc<dyn Fn(&response::Parts) -> bool + Send + Sync>,
    fingerprint: Arc<Fingerprint>,
    documentation: Option<Uri>,
    /// Whether the layer or one of its clones has logged that it rejected a gRPC request.
    has_reported_grpc: Arc<AtomicBool>,
}

impl Config {
    /// Builds the idempotent request for `key` from the layer's options.
    fn call(&self, key: String) -> IdempotentRequest {
        self.call_with_wait(key, self.wait)
    }

    fn call_with_wait(&self, key: String, wait: Option<Duration>) -> IdempotentRequest {
        let request = self.locks.lock(key).on_lost(self.on_lost);
        // An explicit `retry` keeps the call from inheriting the lock manager's default `wait`.
        let mut request = if let Some(wait) = wait {
            request.wait(wait)
        } else {
            request.retry(0)
        };
        if let Some(ttl) = self.ttl {
            request = request.ttl(ttl);
        }
        if let Some(max_hold) = self.max_hold {
            request = request.max_hold(max_hold);
        }

        request.idempotent(self.keep).name(NAME)
    }
}

/// Identifies the client that sent a request.
type Scope = dyn Fn(&Parts) -> Option<String> + Send + Sync;
/// Hashes the head and the body of a request.
type Fingerprint = dyn Fn(&Parts, &[u8]) -> [u8; 32] + Send + Sync;

impl IdempotencyLayer {
    /// Creates a layer. Layers with the same `name` share one namespace of idempotency keys.
    ///
    /// `scope` identifies the client that sent a request, for example by returning the ID of the
    /// authenticated customer. Clients choose their own keys, so without a scope, one client could
    /// receive another client's response. If `scope` returns `None` or a blank string, the layer
    /// responds with 403.
    ///
    /// Call [`at_most_once`](Self::at_most_once) on the layer before you add it to a service.
    pub fn new(
        locks: LockManager,
        name: impl Into<String>,
        scope: impl Fn(&Parts) -> Option<String> + Send + Sync + 'static,
    ) -> IdempotencyLayer<NeedsAtMostOnceTrueOrFalse> {
        let config = Config {
            locks,
            name: name.into(),
            scope: Arc::new(scope),
            methods: vec![Method::POST, Method::PATCH],
            is_required: false,
            keep: Duration::from_hours(24),
            ttl: None,
            wait: None,
            max_hold: None,
            on_lost: OnLost::Cancel,
            at_most_once: false,
            keep_doubt: None,
            definite: Arc::new(is_refusal),
            max_request: 2 << 20,
            max_response: saved::MAX_RESPONSE_BYTES,
            save_if: Arc::new(is_final),
            fingerprint: Arc::new(request::content),
            documentation: None,
            has_reported_grpc: Arc::default(),
        };

        IdempotencyLayer {
            config,
            choice: PhantomData,
        }
    }
}

impl<Choice> IdempotencyLayer<Choice> {
    /// Sets the HTTP methods that the layer protects.
    ///
    /// Requests with any other method pass through. The default is `POST` and `PATCH`.
    pub fn methods(mut self, methods: impl IntoIterator<Item = Method>) -> Self {
        self.config.methods = methods.into_iter().collect();
        self
    }

    /// Sets whether the `Idempotency-Key` header is required for the protected methods.
    ///
    /// If the header is required, the layer responds with 400 to a request without it. By default,
    /// such a request passes through unprotected.
    pub fn required(mut self, required: bool) -> Self {
        self.config.is_required = required;
        self
    }

    /// Sets how long a saved response is replayed to retries.
    ///
    /// The duration must be between 1 s and 365 days. The default is 24 hours.
    pub fn keep(mut self, keep: Duration) -> Self {
        self.config.keep = keep;
        self
    }

    /// Sets the duration of a request's lease, which is how long a crashed process blocks retries.
    ///
    /// The duration must be between 100 ms and 24 hours, and no longer than
    /// [`max_hold`](Self::max_hold). The default is the lock manager's `ttl`. The setting doesn't
    /// apply to the locks that the handler acquires.
    ///
    /// The lease is renewed while the handler runs. With a shorter `ttl`, a shorter pause or outage
    /// is enough to lose the lock.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.config.ttl = Some(ttl);
        self
    }

    /// Sets how long a duplicate request waits for the response to the first request.
    ///
    /// The maximum is 24 hours. By default, a duplicate doesn't wait, and immediately receives 409.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.config.wait = Some(wait).filter(|wait| !wait.is_zero());
        self
    }

    /// Sets the maximum time for which a handler can hold its lock.
    ///
    /// This prevents a handler that hangs from blocking its key forever. By default, there is no
    /// limit.
    pub fn max_hold(mut self, max_hold: Duration) -> Self {
        self.config.max_hold = Some(max_hold);
        self
    }

    /// Sets what happens to the handler if its lock is lost.
    ///
    /// By default, the handler is dropped and the client receives 500. A handler that keeps running
    /// can overlap with a retry, so use [`OnLost::Finish`] only if the handler does its work in a
    /// transaction with `postgres::hold` and `save`.
    pub fn on_lost(mut self, on_lost: OnLost) -> Self {
        self.config.on_lost = on_lost;
        self
    }

    /// Sets whether the handler starts at most once for each key. There is no default, because a
    /// handler can fail after it has done its work, and only you know whether it may repeat that
    /// work.
    ///
    /// With `false`, a retry runs the handler again after a crash, a panic, a lost lock or a
    /// response that isn't [saved](Self::save_if), such as a 500. Choose this if the handler is safe
    /// to repeat, for example because it passes an idempotency key to your payment provider.
    ///
    /// With `true`, a failed request can leave its key *in doubt*, meaning that the work may or may
    /// not have been done. Until the [in-doubt state expires](Self::keep_doubt), retries receive the
    /// `in-doubt` error response, and the handler doesn't run.
    ///
    /// A key is left in doubt by a crash, a panic, a lost lock, or a response that is neither saved
    /// nor [definite](Self::definite).
    ///
    /// A response that leaves the key in doubt never has a `Retry-After` header. If the handler returns
    /// a retryable [`LockError`], such as `Busy`, the client receives `in-doubt` instead.
    pub fn at_most_once(mut self, at_most_once: bool) -> IdempotencyLayer {
        self.config.at_most_once = at_most_once;
        IdempotencyLayer {
            config: self.config,
            choice: PhantomData,
        }
    }

    /// Sets how long a key stays in doubt, and enables [`at_most_once`](Self::at_most_once).
    ///
    /// If nobody resolves the key within this time, a retry runs the handler again. The duration
    /// must be between 1 s and 365 days. The default is the duration of [`keep`](Self::keep).
    pub fn keep_doubt(mut self, keep: Duration) -> IdempotencyLayer {
        self.config.keep_doubt = Some(keep);
        self.at_most_once(true)
    }

    /// Sets which responses are *definite*, meaning that the handler had no effect. Also enables
    /// [`at_most_once`](Self::at_most_once).
    ///
    /// After a definite response, a retry runs the handler again. This setting applies only to
    /// responses that aren't saved for replay.
    ///
    /// By default, every 4xx response is definite, with two exceptions:
    ///
    /// - The timeouts 408 and 499.
    /// - Any response created from a [`LockError`], because the handler may have done some work
    ///   before it failed to acquire the lock.
    pub fn definite(
        mut self,
        is_definite: impl Fn(&response::Parts) -> bool + Send + Sync + 'static,
    ) -> IdempotencyLayer {
        self.config.definite = Arc::new(is_definite);
        self.at_most_once(true)
    }

    /// Sets the maximum size of a request body, in bytes.
    ///
    /// The layer responds with 413 if the body is larger. The default is 2 MiB.
    pub fn max_request(mut self, bytes: usize) -> Self {
        self.config.max_request = bytes;
        self
    }

    /// Sets the URL at which your API documents its use of `Idempotency-Key`.
    ///
    /// The layer adds this URL to its error responses in a `Link` header, as the IETF draft
    /// recommends. By default, there is no link.
    pub fn documentation(mut self, url: Uri) -> Self {
        self.config.documentation = Some(url);
        self
    }

    /// Sets the maximum size of a response body that the layer saves, in bytes.
    ///
    /// The default is 256 KiB, which fits in every store except Kubernetes.
    ///
    /// A larger body, or a stream of server-sent events, still reaches the client. In that case,
    /// the layer only records that the handler responded, and a retry receives 500.
    ///
    /// This setting doesn't affect [`SavedResponse::of`], which always uses the default limit.
    pub fn max_response(mut self, bytes: usize) -> Self {
        self.config.max_response = bytes;
        self
    }

    /// Sets which responses are saved.
    ///
    /// By default, the layer saves 2xx, 3xx, 402, 404 and 410 responses, as well as 409 responses
    /// that have no `Retry-After` header.
    ///
    /// If a response isn't saved, a retry runs the handler again, unless `at_most_once` has left
    /// the key in doubt.
    ///
    /// GraphQL and JSON-RPC report failures with the status 200, so the default saves those too. To
    /// exclude a failure, have the handler add an extension to its response, and check for that
    /// extension here.
    pub fn save_if(
        mut self,
        save_if: impl Fn(&response::Parts) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.config.save_if = Arc::new(save_if);
        self
    }

    /// Sets which parts of a retry must match the first request, in addition to the method and
    /// path.
    ///
    /// The closure receives the request's head and body, and returns the *fingerprint* to compare.
    /// By default, the fingerprint consists of the query, the `Content-Type` and the body. If a
    /// request reuses a key with a different fingerprint, the layer responds with 422.
    ///
    /// # Examples
    ///
    /// A client that rebuilds a multipart body for a retry chooses a new boundary. To accept such
    /// retries, this fingerprint covers the query and the body without its boundaries, and ignores
    /// the `Content-Type`:
    ///
    /// ```rust
    /// use axum::http::request::Parts;
    ///
    /// /// Pass it to the layer: `.fingerprint(without_boundary)`.
    /// fn without_boundary(head: &Parts, body: &[u8]) -> Vec<u8> {
    ///     let kind = head.headers.get("content-type");
    ///     let is_multipart = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"multipart/"));
    ///     // The first line of a multipart body is its boundary.
    ///     let first = body.split(|byte| *byte == b'\r').next();
    ///     let boundary = first.filter(|line| is_multipart && line.starts_with(b"--"));
    ///     let mut fingerprint = format!("{}\n", head.uri.query().unwrap_or_default()).into_bytes();
    ///     for line in body.split_inclusive(|byte| *byte == b'\n') {
    ///         let is_boundary = boundary.is_some_and(|boundary| line.starts_with(boundary));
    ///         fingerprint.extend(if is_boundary { b"--\n" } else { line });
    ///     }
    ///     fingerprint
    /// }
    ///
    /// let request = axum::http::Request::post("/").header("content-type", "multipart/form-data");
    /// let (head, ()) = request.body(()).unwrap().into_parts();
    /// let of = |body: &str| without_boundary(&head, body.as_bytes());
    /// assert_eq!(of("--a\r\n\r\n7\r\n--a--"), of("--b\r\n\r\n7\r\n--b--"));
    /// assert_ne!(of("--a\r\n\r\n7\r\n--a--"), of("--a\r\n\r\n8\r\n--a--"));
    /// ```
    pub fn fingerprint<T: AsRef<[u8]>>(
        mut self,
        of: impl Fn(&Parts, &[u8]) -> T + Send + Sync + 'static,
    ) -> Self {
        self.config.fingerprint = Arc::new(move |head, body| Sha256::digest(of(head, body)).into());
        self
    }

    /// Checks that the options are valid and that the store can save results. Returns the layer
    /// unchanged if both checks pass.
    ///
    /// Call this method last, so that a misconfiguration stops your program at startup. If you
    /// don't call it, the error is logged when you add the layer to a service, and every protected
    /// request receives 500.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::InvalidOption`] if either check fails, or [`LockError::InvalidKey`] if
    /// the layer's name is too long.
    pub fn check(self) -> Result<Self, LockError> {
        self.config.validate().map(|()| self)
    }
}

/// The default for `save_if`. A 409 with `Retry-After` isn't saved, because it tells the client to
/// retry, for example after the handler found one of its own locks busy.
fn is_final(response: &response::Parts) -> bool {
    match response.status.as_u16() {
        200..400 | 402 | 404 | 410 => true,
        409 => !response.headers.contains_key(RETRY_AFTER),
        _ => false,
    }
}

/// The default for `definite`: any 4xx response except the timeouts 408 and 499.
fn is_refusal(response: &response::Parts) -> bool {
    // A `LockError` doesn't prove that the handler had no effect. The handler may have done part of
    // its work before it propagated an inner lock's error with `?`.
    if response.extensions.get::<Arc<LockError>>().is_some() {
        return false;
    }

    response.status.is_client_error() && !matches!(response.status.as_u16(), 408 | 499)
}

impl<Choice> fmt::Debug for IdempotencyLayer<Choice> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdempotencyLayer")
            .field("name", &self.config.name)
            .finish_non_exhaustive()
    }
}
