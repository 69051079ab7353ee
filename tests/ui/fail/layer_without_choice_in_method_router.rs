use axum::Router;
use axum::routing::post;
use distlock::LockManager;
use distlock::http::IdempotencyLayer;

fn app(locks: LockManager) -> Router {
    let once = IdempotencyLayer::new(locks, "api", |_| None);
    Router::new().route("/pay", post(async || "paid").layer(once))
}

fn main() {}
