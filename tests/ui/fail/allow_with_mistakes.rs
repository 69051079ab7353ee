// A needless confirmation is a warning. Only this line makes it fail.
#![deny(deprecated)]

use distlock::{distributed_lock, scheduled, LockError};

#[distributed_lock(key = "a", retry = 3, wait = "5s", allow(retry_overides_wait))]
async fn misspelled() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "a", allow(deprecated))]
async fn unknown() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "a", allow = retry_overrides_wait)]
async fn without_parentheses() -> Result<(), LockError> {
    Ok(())
}

#[scheduled(key = "a", every = "1h", allow(job_is_replayed))]
async fn in_a_schedule() {}

#[distributed_lock(key = "a", wait = "5s", allow(retry_overrides_wait))]
async fn needless() -> Result<(), LockError> {
    Ok(())
}

fn main() {}
