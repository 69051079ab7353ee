//! The HTTP server: its routes, its layers and its graceful shutdown.

mod handlers;
mod read;

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use distlock::http::{FinishLayer, IdempotencyLayer};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::Failure;
use crate::app::{self, App};
use crate::config::{Protection, ServeConfig};
use crate::error::Error;
use crate::{observe, reconcile};

/// How long accepted requests can still acquire locks after a shutdown begins.
const DRAIN: Duration = Duration::from_secs(5);

/// Extra time during a shutdown for the last payment to save its outcome.
const AFTER_THE_LAST_PAYMENT: Duration = Duration::from_secs(5);

/// Serves until SIGINT or SIGTERM. Prints `listening on http://..` first.
///
/// After the signal, the server stops accepting connections and drains for up to five seconds.
/// Requests that are still waiting for a lock then fail with 503, and running payments have up to
/// `provider_timeout` to finish. A few seconds later, this function returns even if clients are
/// still connected.
///
/// # Errors
///
/// Fails if the address can't be bound, or the database or the lock store can't be reached.
pub async fn serve(config: ServeConfig) -> Result<(), Failure> {
    // This check acquires a lock, so run it first to keep that lock out of the metrics.
    app::check_lock_options(&config).await?;
    observe::start();

    let listener = TcpListener::bind(&config.listen).await?;
    let app = Arc::new(App::connect(config).await?);

    // Install the signal handlers before serving, because an unhandled signal kills the process.
    let mut sigterm = signal(SignalKind::terminate())?;
    let mut sigint = signal(SignalKind::interrupt())?;
    println!("listening on http://{}", listener.local_addr()?);

    app.locks.spawn_job(reconcile::nightly(app.clone()));

    let (tell, told) = oneshot::channel::<()>();
    let server = axum::serve(listener, router(app.clone())).with_graceful_shutdown(async move {
        // Dropping the sender starts the shutdown, so an error is expected here.
        let _ = told.await;
    });
    let mut server = JoinSet::from_iter([server.into_future()]);
    tokio::select! {
        _ = sigterm.recv() => {}
        _ = sigint.recv() => {}
    }

    // Drain the server first, because the requests that it has accepted still need locks.
    drop(tell);
    _ = timeout(DRAIN, server.join_next()).await;

    // The shutdown has a timeout, because a client that sends half a request would block it.
    let patience = app
        .config
        .provider_timeout
        .saturating_add(AFTER_THE_LAST_PAYMENT);
    let (outcome, ()) = tokio::join!(
        timeout(patience, server.join_next()),
        app.locks.shutdown(app.config.provider_timeout)
    );

    if outcome.is_err() {
        tracing::warn!("shutting down while clients are still connected");
    }
    Ok(())
}

/// Returns the router with all routes.
pub fn router(app: Arc<App>) -> Router {
    let pay = match app.config.protection {
        Protection::DeviceKey => {
            // This example has no authentication. In your service, use the customer's ID as the
            // scope.
            let once =
                IdempotencyLayer::new(app.locks.clone(), "api", |_| Some("anonymous".to_owned()));
            let once = once
                .at_most_once(false) // the fault test measures what a retry then repeats
                .required(true)
                .wait(app.config.wait)
                .max_hold(app.longest_request());
            post(handlers::pay).route_layer(once)
        }
        _ => post(handlers::pay),
    };

    Router::new()
        .route("/orders", post(handlers::add_order))
        .route("/orders/{id}", get(handlers::order))
        .route("/orders/{id}/pay", pay)
        .route("/health", get(handlers::health))
        // Let a running payment finish even if its client disconnects. The timeout must wrap this
        // layer, or it would cancel the payment.
        .route_layer(FinishLayer::new())
        .route_layer(from_fn_with_state(app.clone(), in_time))
        // The routes below have no timeout, because a reconciliation can take a long time.
        .route("/reconcile", post(handlers::reconcile))
        .route("/metrics", get(observe::metrics))
        .fallback(async || Error::NotFound("path"))
        .layer(from_fn(observe::count))
        .with_state(app)
}

/// Applies the request timeout. It also covers a client that sends its body too slowly.
async fn in_time(State(app): State<Arc<App>>, request: Request, next: Next) -> Response {
    app.in_time(async { Ok(next.run(request).await) })
        .await
        .unwrap_or_else(IntoResponse::into_response)
}
