use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "order:<id>", idempotent = "24h", keep_doubt = "365d")]
async fn pay(id: u64) -> Result<u64, LockError> {
    Ok(id)
}

fn main() {}
