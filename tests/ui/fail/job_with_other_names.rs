use distlock::{LockError, scheduled};

#[scheduled(name = "report", interval = "1h", lock_at_least_for = "5m")]
async fn report() -> Result<(), LockError> {
    Ok(())
}

fn main() {}
