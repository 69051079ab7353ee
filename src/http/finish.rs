//! The layer that lets a request finish after its client has hung up.

use std::task::{Context, Poll};

use tower_layer::Layer;
use tower_service::Service;

use crate::{FinishOnDrop, finish_on_drop};

/// Lets each request run to its end once a `#[once]` function has begun in it, even if its client
/// hangs up. Add it to the whole server, with `Router::layer` in axum or `Server::layer` in tonic.
///
/// A `#[once]` function that borrows, such as a method with `&self`, needs this layer. Otherwise the
/// server drops it midway, and its key is in doubt. All other requests are cancelled as before.
/// [`finish_on_drop`] has the details.
///
/// - **Put timeouts outside of this layer.** A timeout inside still drops the handler, so use one
///   there only as the last limit for a request that hangs, longer than `max_hold`. A later call
///   of `Router::layer` is further outside. In a `ServiceBuilder`, a tuple and tonic, a later layer
///   is further inside. tonic's `Server::timeout` and the client's deadline are always outside.
/// - **Put concurrency limits, and middleware that sets task-local values, inside.** Whatever is
///   outside ends at the hang-up, and the request goes on in a new task.
/// - **End your program with [`LockManager::shutdown`](crate::LockManager::shutdown).** The
///   server's graceful shutdown doesn't wait for requests whose clients have left.
/// - The layer covers a request until its handler returns. It doesn't cover a streamed response
///   body, a WebSocket, or a task that the handler spawns. Use [`finish_on_drop`] there.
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
///     .layer(FinishLayer::new()); // It covers only the routes above it.
/// ```
#[derive(Clone, Copy, Debug, Default)]
#[must_use = "no request finishes until the layer is added to a service"]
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

/// The service that a [`FinishLayer`] makes.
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
