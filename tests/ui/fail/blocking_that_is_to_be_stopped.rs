use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "order:<id>", blocking, on_lost = cancel, on_drop = finish)]
fn pay(id: u64) -> Result<u64, LockError> {
    Ok(id)
}

fn main() {}
