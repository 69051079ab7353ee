use distlock::{LockError, distributed_lock};

struct OrderId(u64);

#[distributed_lock(key = "order:<id>")]
async fn ship(id: OrderId) -> Result<(), LockError> {
    let _ = id.0;
    Ok(())
}

fn main() {}
