use distlock::{LockError, distributed_lock};

struct ShipOrder {
    id: u64,
}

#[distributed_lock(key = "order:<id>")]
async fn ship(cmd: ShipOrder) -> Result<(), LockError> {
    let _ = cmd.id;
    Ok(())
}

fn main() {}
