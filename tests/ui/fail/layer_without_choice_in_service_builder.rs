use axum::Router;
use distlock::LockManager;
use distlock::http::IdempotencyLayer;
use tower::ServiceBuilder;

fn app(locks: LockManager, routes: Router) -> Router {
    let once = IdempotencyLayer::new(locks, "api", |_| None);
    routes.layer(ServiceBuilder::new().layer(once))
}

fn main() {}
