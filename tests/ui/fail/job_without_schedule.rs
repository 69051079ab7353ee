use distlock::{LockError, scheduled};

#[scheduled(key = "report")]
async fn report() -> Result<(), LockError> {
    Ok(())
}

fn main() {}
