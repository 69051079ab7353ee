use distlock::{LockError, once};

#[once(key = "order:<id>", at_most_once = false, idempotent = "24h")]
async fn pay(id: u64) -> Result<u64, LockError> {
    Ok(id)
}

fn main() {
    let _ = pay(1);
}
