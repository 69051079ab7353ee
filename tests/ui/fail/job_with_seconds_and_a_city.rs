use distlock::{LockError, scheduled};

#[scheduled(key = "report", cron = "0 0 9 1-7 * Mon", tz = "Berlin")]
async fn report() -> Result<(), LockError> {
    Ok(())
}

fn main() {}
