use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "order:<id>", at_most_once)]
async fn pay(id: u64) -> Result<u32, LockError> {
    Ok(7)
}

fn main() {}
