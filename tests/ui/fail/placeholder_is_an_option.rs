use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "payment:<key>", idempotent = "24h")]
async fn pay(key: Option<String>) -> Result<(), LockError> {
    Ok(())
}

fn main() {}
