use distlock::LockManager;
use distlock::http::IdempotencyLayer;

fn once(locks: LockManager) -> IdempotencyLayer {
    IdempotencyLayer::new(locks, "api", |_| None).required(true)
}

fn main() {}
