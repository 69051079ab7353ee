use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "report", ttl = "30s", min_hold = "1m")]
async fn report() -> Result<(), LockError> {
    Ok(())
}

fn main() {}
