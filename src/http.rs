//! Tower layers for axum, tonic and other servers. They need the Cargo feature `tower`.
//!
//! [`FinishLayer`] lets a request finish after its client has hung up, once a `#[once]` function has
//! begun in it.
//!
//! [`IdempotencyLayer`] runs each request with an `Idempotency-Key` header once, and replays its
//! response:
//!
//! ```
//! use axum::Router;
//! use axum::http::request::Parts;
//! use axum::routing::post;
//! use distlock::LockManager;
//! use distlock::http::IdempotencyLayer;
//!
//! /// Your authentication puts this into the request.
//! #[derive(Clone)]
//! struct User { id: u64 }
//!
//! fn app(locks: LockManager) -> Router {
//!     let once = IdempotencyLayer::new(locks, "api", |request: &Parts| {
//!         Some(request.extensions.get::<User>()?.id.to_string())
//!     });
//!     Router::new().route("/payments", post(async || "receipt")).route_layer(once.required(true))
//! }
//! ```
//!
//! `docs/reference/http.md` has all statuses and headers. Put authentication, rate limits, CORS,
//! compression and timeouts outside of this layer: a replay skips all that is inside.

mod finish;
mod service;
mod request;
mod saved;
mod relay;
mod problem;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::header::RETRY_AFTER;
use http::{Method, Uri, request::Parts, response};
use sha2::{Digest, Sha256};

pub use self::finish::{Finish, FinishLayer};
pub use self::saved::SavedResponse;
pub use self::service::{Idempotency, ResponseFuture};
use crate::{LockError, LockManager, OnLost};

/// Runs each `POST` or `PATCH` with an `Idempotency-Key` once over all processes. Further requests
/// with that key get the first response.
///
/// The handler goes on if its client disconnects, so end your program with
/// [`LockManager::shutdown`]. It finds its [`Lease`](crate::Lease) among the request's extensions.
/// After a disconnect it runs in a task of its own, without your task-locals. Both bodies must
/// implement `From<Bytes>`, as axum's does.
#[derive(Clone)]
#[must_use = "nothing is protected until the layer is added to a service"]
pub struct IdempotencyLayer {
    // `new` and the setters document these fields.
    locks: LockManager,
    name: String,
    scope: Arc<Scope>,
    methods: Vec<Method>,
    is_required: bool,
    keep: Duration,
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
}

/// Returns the client to which a request belongs.
type Scope = dyn Fn(&Parts) -> Option<String> + Send + Sync;
/// Hashes the head and the body of a request.
type Fingerprint = dyn Fn(&Parts, &[u8]) -> [u8; 32] + Send + Sync;

impl IdempotencyLayer {
    /// Creates a layer. Layers with the same `name` share their keys.
    ///
    /// `scope` tells whose request it is, such as the id of the authenticated customer. Clients
    /// choose the keys, so without a scope one could get another's response. If it returns `None`
    /// or a blank text, the request gets 403.
    pub fn new(
        locks: LockManager,
        name: impl Into<String>,
        scope: impl Fn(&Parts) -> Option<String> + Send + Sync + 'static,
    ) -> IdempotencyLayer {
        IdempotencyLayer {
            locks,
            name: name.into(),
            scope: Arc::new(scope),
            methods: vec![Method::POST, Method::PATCH],
            is_required: false,
            keep: Duration::from_secs(24 * 60 * 60),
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
        }
    }

    /// Sets the methods that are protected. Requests with any other pass. Default: `POST` and
    /// `PATCH`.
    pub fn methods(self, methods: impl IntoIterator<Item = Method>) -> Self {
        Self {
            methods: methods.into_iter().collect(),
            ..self
        }
    }

    /// Sets whether a request with a protected method and without the header gets 400. By default
    /// it passes, unprotected.
    pub fn required(self, required: bool) -> Self {
        Self {
            is_required: required,
            ..self
        }
    }

    /// Sets for how long a response is replayed. Default: 24 hours. Range: 1 s to 365 days.
    pub fn keep(self, keep: Duration) -> Self {
        Self { keep, ..self }
    }

    /// Lets a duplicate wait this long for the first request's response, up to 24 hours. By default
    /// it gets 409 at once.
    pub fn wait(self, wait: Duration) -> Self {
        Self {
            wait: Some(wait).filter(|wait| !wait.is_zero()),
            ..self
        }
    }

    /// Ends the lock after this time, so that a handler that hangs doesn't block its key for ever.
    /// Default: no limit.
    pub fn max_hold(self, max_hold: Duration) -> Self {
        Self {
            max_hold: Some(max_hold),
            ..self
        }
    }

    /// Sets what happens to the handler when its lock is lost. By default it is dropped, and the
    /// client gets 500. A handler that goes on runs beside its retry, so use [`OnLost::Finish`]
    /// only if it works in a transaction with `postgres::hold` and `save`.
    pub fn on_lost(self, on_lost: OnLost) -> Self {
        Self { on_lost, ..self }
    }

    /// Sets whether the handler begins at most once for a key. Default: `false`.
    ///
    /// With `true`, a crash, a panic, a lost lock or a response that is neither saved nor
    /// [definite](Self::definite) leaves the key in doubt. A retry then gets the problem
    /// `in-doubt`, and the handler doesn't run, until the [doubt expires](Self::keep_doubt).
    ///
    /// A response that leaves the key in doubt never has a `Retry-After` header. If the handler returns
    /// a retryable [`LockError`], such as `Busy`, the client receives `in-doubt` instead.
    pub fn at_most_once(self, at_most_once: bool) -> Self {
        Self {
            at_most_once,
            ..self
        }
    }

    /// Turns on [`at_most_once`](Self::at_most_once), and sets how long a doubt lasts if nobody
    /// decides it. After that time, a retry runs the handler again. Default: the time of
    /// [`keep`](Self::keep). Range: 1 s to 365 days.
    pub fn keep_doubt(self, keep: Duration) -> Self {
        Self {
            at_most_once: true,
            keep_doubt: Some(keep),
            ..self
        }
    }

    /// Turns on [`at_most_once`](Self::at_most_once), and sets which unsaved responses prove that
    /// the handler has had no effect. After these, a retry runs it again.
    ///
    /// By default, every 4xx response is definite, with two exceptions: the timeouts 408 and 499, and
    /// any response made from a [`LockError`], because the handler may have done some work before it
    /// failed to acquire the lock.
    pub fn definite(
        self,
        is_definite: impl Fn(&response::Parts) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            at_most_once: true,
            definite: Arc::new(is_definite),
            ..self
        }
    }

    /// Sets the size of the largest request body in bytes. A larger one gets 413. Default: 2 MiB.
    pub fn max_request(self, bytes: usize) -> Self {
        Self {
            max_request: bytes,
            ..self
        }
    }

    /// Links the layer's error responses to your API's documentation of `Idempotency-Key`, with the
    /// header `Link`, as the IETF draft recommends. Default: no link.
    pub fn documentation(self, url: Uri) -> Self {
        Self {
            documentation: Some(url),
            ..self
        }
    }

    /// Sets the size of the largest response body that is saved, in bytes. Default: 256 KiB, which
    /// fits every store but Kubernetes.
    ///
    /// A larger body, or a stream of server-sent events, is passed on. The layer then saves only
    /// that the handler has answered, and a retry gets 500. [`SavedResponse::of`] always has the
    /// default.
    pub fn max_response(self, bytes: usize) -> Self {
        Self {
            max_response: bytes,
            ..self
        }
    }

    /// Sets which responses are saved. After any other, a retry runs the handler again.
    ///
    /// By default these are 2xx, 3xx, 402, 404 and 410, and 409 unless it has a `Retry-After`.
    pub fn save_if(
        self,
        save_if: impl Fn(&response::Parts) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            save_if: Arc::new(save_if),
            ..self
        }
    }

    /// Sets what must be equal in a retry, beside its method and path. The closure gets the
    /// request's head and body. By default, these are the query, the `Content-Type` and the body. A
    /// request with a used key and another fingerprint gets 422.
    ///
    /// # Examples
    ///
    /// A client that builds a multipart body again chooses a new boundary. This fingerprint takes
    /// the query and the body without its boundaries, and leaves out the `Content-Type`:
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
        self,
        of: impl Fn(&Parts, &[u8]) -> T + Send + Sync + 'static,
    ) -> Self {
        Self {
            fingerprint: Arc::new(move |head, body| Sha256::digest(of(head, body)).into()),
            ..self
        }
    }

    /// Returns the layer if its options are in range, and its store saves results. Call it last, so
    /// that a mistake stops your program when it starts. Otherwise the mistake is logged when the
    /// layer is added to a service, and each protected request gets 500.
    ///
    /// # Errors
    ///
    /// [`LockError::InvalidOption`], or [`LockError::InvalidKey`] if the name is too long.
    pub fn check(self) -> Result<Self, LockError> {
        self.validate().map(|()| self)
    }
}

/// The default of `save_if`. A 409 with `Retry-After` isn't saved, because it asks for a retry, as
/// after a busy lock inside the handler.
fn is_final(response: &response::Parts) -> bool {
    match response.status.as_u16() {
        200..400 | 402 | 404 | 410 => true,
        409 => !response.headers.contains_key(RETRY_AFTER),
        _ => false,
    }
}

/// The default of `definite`: any 4xx but the timeouts 408 and 499.
fn is_refusal(response: &response::Parts) -> bool {
    // A handler may pass on an inner lock's error with `?` after it has done a part of its work.
    if response.extensions.get::<Arc<LockError>>().is_some() {
        return false;
    }

    response.status.is_client_error() && !matches!(response.status.as_u16(), 408 | 499)
}

impl fmt::Debug for IdempotencyLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdempotencyLayer")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}
