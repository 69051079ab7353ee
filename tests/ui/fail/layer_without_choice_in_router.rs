use axum::Router;
use distlock::LockManager;
use distlock::http::IdempotencyLayer;

fn app(locks: LockManager, routes: Router) -> Router {
    let once = IdempotencyLayer::new(locks, "api", |_| None);
    routes.layer(once)
}

fn main() {}
