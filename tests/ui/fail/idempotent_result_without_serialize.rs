use distlock::{LockError, distributed_lock};

struct Receipt(u64);

#[distributed_lock(key = "order:<id>", idempotent = "24h")]
async fn pay(id: u64) -> Result<Receipt, LockError> {
    Ok(Receipt(id))
}

fn main() {}
