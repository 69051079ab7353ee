use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "order:<id>", idempotent = "24h", recover = find(id), settle = "20s")]
async fn pay(id: u64) -> Result<u32, LockError> {
    Ok(7)
}

async fn find(_: u64) -> Result<u32, LockError> {
    Ok(7)
}

fn main() {}
