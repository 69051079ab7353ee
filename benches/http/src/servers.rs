//! Servers that run the same handler behind each of the layers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::post;
use axum::serve::ListenerExt;
use axum_idempotent::{IdempotentLayer, IdempotentOptions};
use distlock::LockManager;
use distlock::http::{FinishLayer, IdempotencyLayer};
use fred::prelude::{Client, ClientLike, Config};
use ruts::store::Ttl;
use ruts::store::redis::RedisStore;
use ruts::{CookieOptions, Session, SessionLayer};
use tokio::net::TcpListener;
use tower_cookies::CookieManagerLayer;

pub(crate) static RUNS: AtomicUsize = AtomicUsize::new(0);

type Store = RedisStore<Client>;

fn routes() -> Router {
    let slow = async |body| {
        tokio::time::sleep(Duration::from_millis(20)).await;
        pay(body)
    };
    Router::new()
        .route("/pay", post(async |body| pay(body)))
        .route("/slow", post(slow))
        .route("/empty", post(async || StatusCode::CREATED))
}

fn pay(mut body: String) -> (StatusCode, String) {
    RUNS.fetch_add(1, Ordering::Relaxed);
    body.push_str(" is paid");
    (StatusCode::CREATED, body)
}

async fn serve(app: Router) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(
        axum::serve(
            listener.tap_io(|socket| socket.set_nodelay(true).unwrap()),
            app,
        )
        .into_future(),
    );
    address
}

pub(crate) async fn bare() -> SocketAddr {
    serve(routes()).await
}

/// Starts a server with a layer that does nothing. Even this layer has a cost, because axum boxes
/// every layer's service and future.
pub(crate) async fn empty_layer() -> SocketAddr {
    serve(routes().route_layer(())).await
}

pub(crate) async fn finish_layer() -> SocketAddr {
    serve(routes().route_layer(FinishLayer::new())).await
}

pub(crate) async fn distlock(url: String) -> SocketAddr {
    let locks = LockManager::connect(url).await.unwrap();
    let layer = IdempotencyLayer::new(locks, "api", |head| {
        Some(head.headers.get("cookie")?.to_str().ok()?.to_owned())
    });
    serve(routes().route_layer(layer.at_most_once(false))).await
}

/// Starts a server with `axum-idempotent`. That crate stores responses in a session, so we add a
/// `/login` route that creates a session. We configure the crate to take the key from the header
/// instead of hashing the request.
pub(crate) async fn axum_idempotent(url: String) -> SocketAddr {
    let client = Client::new(
        Config::from_url(&url).unwrap(),
        None,
        Some(tcp_without_delay()),
        None,
    );
    client.init().await.unwrap();
    let store = Arc::new(RedisStore::new(Arc::new(client)).await.unwrap());
    let login = async |session: Session<Store>| {
        drop(
            session
                .set("user", &1, Ttl::new(3_600).unwrap(), None)
                .await,
        );
    };
    let options = IdempotentOptions::default()
        .use_idempotency_key_header(None, false)
        .expire_after(3_600);
    let sessions = SessionLayer::new(store)
        .with_cookie_options(CookieOptions::build().name("session").max_age(3_600));
    let app = routes()
        .route_layer(IdempotentLayer::<Store>::new(options))
        .route("/login", post(login));
    serve(app.layer(sessions).layer(CookieManagerLayer::new())).await
}

fn tcp_without_delay() -> fred::prelude::ConnectionConfig {
    let mut config = fred::prelude::ConnectionConfig::default();
    config.tcp.nodelay = Some(true);
    config
}
