use axum::Router;
use distlock::http::IdempotencyLayer;
use distlock::{LockError, LockManager};

fn app(locks: LockManager, routes: Router) -> Result<Router, LockError> {
    let once = IdempotencyLayer::new(locks, "api", |_| None).check()?;
    Ok(routes.route_layer(once.required(true)))
}

fn main() {}
