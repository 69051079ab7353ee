use distlock::{LockError, scheduled};

#[scheduled(key = "report", cron = "0 0 2 * * *", tz = "Berlin")]
async fn report() -> Result<(), LockError> {
    Ok(())
}

fn main() {}
