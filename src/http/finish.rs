//! The layer that lets a request finish after its client disconnects.

use std::task::{Context, Poll};

use tower_layer::Layer;
use tower_service::Service;

use crate::{FinishOnDrop, finish_on_drop};

/// A layer that lets a locked function finish after the client disconnects.
///
/// Add the layer to the whole server, using `Router::layer` in axum or `Server::layer` in tonic.
/// Without it, the server drops the function partway through. The lock is then released while a
/// statement may still be running, and a `#[once]` function that borrows leaves its key in doubt.
///
/// With the layer, a request runs to completion once a function that saves a result has started in
/// it. Any other request is cancelled as soon as none of its locked functions is running. Such a
/// function continues until its `max_hold`, or for one `ttl` if it has no `max_hold`. Readers, plain
/// functions with an explicit `on_drop = cancel` and waiting calls don't keep a request running. See
/// [`finish_on_drop`] for details.
///
/// - **Put timeouts outside this layer.** A timeout inside the layer still drops the handler. Use
///   an inner timeout only as a last resort for requests that hang, and make it longer than `wait`
///   and `max_hold` combined.
/// - **Put concurrency limits inside this layer**, along with any middleware that sets task-local
///   values. When the client disconnects, everything outside the layer is dropped, and the request
///   continues in a new task.
/// - **Call [`LockManager::shutdown`](crate::LockManager::shutdown) before your program exits.**
///   The server's graceful shutdown doesn't wait for requests whose clients have disconnected.
/// - The layer protects a request only until its handler returns. It doesn't cover a streamed
///   response body, a WebSocket, or a task that the handler spawns. Use [`finish_on_drop`] for
///   those.
///
/// With `Router::layer`, the layer that you add last is the outermost. In a `ServiceBuilder`, in a
/// tuple and in tonic, the last layer is the innermost. tonic's `Server::timeout` and the client's
/// deadline are always outside this layer.
///
/// # Examples
///
/// ```
/// use axum::Router;
/// use axum::routing::post;
/// use distlock::http::FinishLayer;
///
/// let app: Router = Router::new()
///     .route("/orders/{id}/pay", post(async || "receipt"))
///     .layer(FinishLayer::new()); // Applies only to the routes added above.
/// ```
#[derive(Clone, Copy, Debug, Default)]
#[must_use = "a layer does nothing unless you add it to a service"]
pub struct FinishLayer(());

impl FinishLayer {
    /// Creates the layer.
    pub const fn new() -> FinishLayer {
        FinishLayer(())
    }
}

impl<S> Layer<S> for FinishLayer {
    type Service = Finish<S>;

    fn layer(&self, inner: S) -> Finish<S> {
        Finish { inner }
    }
}

/// The service created by [`FinishLayer`].
#[derive(Clone, Debug)]
pub struct Finish<S> {
    inner: S,
}

impl<S, R> Service<R> for Finish<S>
where
    S: Service<R, Future: Send + 'static>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = FinishOnDrop<Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: R) -> Self::Future {
        finish_on_drop(self.inner.call(request))
    }
}
