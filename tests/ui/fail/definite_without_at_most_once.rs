use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "order:<id>", idempotent = "24h", definite = LockError::NotInstalled)]
async fn pay(id: u64) -> Result<u32, LockError> {
    Ok(7)
}

fn main() {}
