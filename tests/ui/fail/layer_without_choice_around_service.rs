use axum::Router;
use distlock::LockManager;
use distlock::http::IdempotencyLayer;
use tower::{Layer, ServiceBuilder};

fn with_layer(locks: LockManager, routes: Router) {
    let once = IdempotencyLayer::new(locks, "api", |_| None);
    let _ = once.layer(routes);
}

fn with_builder(locks: LockManager, routes: Router) {
    let once = IdempotencyLayer::new(locks, "api", |_| None);
    let _ = ServiceBuilder::new().layer(once).service(routes);
}

fn main() {}
