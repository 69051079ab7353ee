//! A payment service that runs as a child process. The query string controls what its handler does.

use std::convert::Infallible;
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Query};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use distlock::LockManager;
use distlock::http::IdempotencyLayer;
use futures_util::stream;
use harness::process::emit;
use serde::Deserialize;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tracing::Level;

use crate::events;
use crate::fixture::{LONG, builder, connect};

pub(super) const LIMIT: usize = 1_000;

/// The bodies of the requests that the handler has seen.
static RUNS: Mutex<Vec<String>> = Mutex::new(Vec::new());

static GATE: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(0));

#[derive(Default, Deserialize)]
#[serde(default)]
#[allow(
    clippy::struct_excessive_bools,
    reason = "each is a parameter of the query"
)]
struct Orders {
    status: Option<u16>,
    retry_after: bool,
    millis: u64,
    /// Whether the handler blocks until the test sends `GET /open`.
    gate: bool,
    size: usize,
    stream: bool,
    /// Whether the handler returns an error saying that the lock is busy.
    busy: bool,
}

pub(super) fn layer(locks: &LockManager) -> IdempotencyLayer {
    let customer = |head: &Parts| {
        Some(String::from_utf8_lossy(head.headers.get("customer")?.as_bytes()).into_owned())
    };
    IdempotencyLayer::new(locks.clone(), "api", customer)
        .at_most_once(false)
        .max_request(LIMIT)
        .max_response(LIMIT)
}

pub(super) async fn listen(app: Router) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    emit("listening", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, app).into_future());
    tokio::task::spawn_blocking(|| std::io::stdin().lines().count())
        .await
        .unwrap();
}

pub(crate) fn serve(arguments: &[&str]) {
    serve_layers(arguments[0], |layer| layer);
}

/// Like [`serve`], but a handler loses its lock after 4 s.
pub(crate) fn serve_with_max_hold(arguments: &[&str]) {
    serve_layers(arguments[0], |layer| layer.max_hold(Duration::from_secs(4)));
}

#[tokio::main(flavor = "current_thread")]
async fn serve_layers(url: &str, configure: fn(IdempotencyLayer) -> IdempotencyLayer) {
    events::capture_logs();
    let locks = connect(url).await;
    let crowded = builder(url).max_waiters(1).build().await.unwrap();
    let once = configure(layer(&locks));
    let layers = [
        ("/pay", once.clone()),
        ("/refund", once.clone()),
        ("/required", once.clone().required(true)),
        ("/wait", once.clone().wait(LONG)),
        (
            "/custom",
            once.clone()
                .fingerprint(|_, body| body.to_ascii_lowercase())
                .save_if(|_| true),
        ),
        ("/once", once.clone().at_most_once(true).wait(LONG)),
        ("/wrong", once.keep(Duration::ZERO)),
        ("/crowded", layer(&crowded).wait(LONG)),
    ];
    let runs = async |Path(text): Path<String>| {
        RUNS.lock()
            .unwrap()
            .iter()
            .filter(|body| body.contains(&text))
            .count()
            .to_string()
    };
    let warnings = async |Path(text): Path<String>| {
        [Level::WARN, Level::ERROR]
            .map(|level| events::logs_containing(level, &text))
            .concat()
            .concat()
    };
    let app = Router::new()
        .route("/runs/{text}", get(runs))
        .route("/open", get(async || GATE.add_permits(1)))
        .route("/warnings/{text}", get(warnings))
        .route(
            "/shutdown",
            get(async move || locks.shutdown(Duration::ZERO).await),
        );
    listen(layers.into_iter().fold(app, |app, (path, layer)| {
        app.route(path, any(pay).layer(layer))
    }))
    .await;
}

async fn pay(Query(orders): Query<Orders>, body: String) -> Response {
    RUNS.lock().unwrap().push(body.clone());
    if orders.busy {
        let locks = LockManager::in_memory();
        let _held = locks.lock("k").acquire().await.unwrap();
        return locks.lock("k").acquire().await.unwrap_err().into_response();
    }
    if orders.gate {
        GATE.acquire().await.unwrap().forget();
    }
    // Simulates a provider that has made the charge but is slow to respond.
    tokio::time::sleep(Duration::from_millis(orders.millis)).await;
    let id = uuid::Uuid::new_v4();
    let receipt = format!("{:-<1$}", format!("{body} {id}"), orders.size);
    let mut response = Response::builder()
        .status(orders.status.unwrap_or(201))
        .header("location", format!("/payments/{id}"))
        .header("link", "<second>")
        .header("set-cookie", format!("session={id}"))
        .header("link", &b"<caf\xe9>"[..]);
    if orders.retry_after {
        response = response.header("retry-after", 1);
    }
    let body = if orders.stream {
        Body::from_stream(stream::iter([Ok::<_, Infallible>(receipt)]))
    } else {
        receipt.into()
    };
    response.body(body).unwrap()
}
