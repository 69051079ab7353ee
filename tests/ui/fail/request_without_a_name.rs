use std::time::Duration;

use distlock::{LockError, LockManager};

async fn refund(locks: &LockManager) -> Result<u32, LockError> {
    let request = locks.lock("order:42").idempotent(Duration::from_secs(60));
    request.run(async { Ok(900) }).await
}

async fn pay(locks: &LockManager) -> Result<u32, LockError> {
    let request = locks.lock("order:42").idempotent(Duration::from_secs(60));
    request.at_most_once().run(async { Ok(500) }).await
}

fn main() {}
