// The mistake is a warning. Only this line makes it fail.
#![deny(deprecated)]
#![allow(dead_code, unused_variables)]

use distlock::{LockError, distributed_lock};

struct Transaction<'a>(&'a str);

#[distributed_lock(key = "order:<id>", idempotent = "24h")]
async fn pay(transaction: &mut Transaction<'_>, id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[distributed_lock(key = "order:<id>", idempotent = "24h", lease = lease)]
async fn with_lease(transaction: &mut Transaction<'_>, id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[distributed_lock(key = "order:<id>")]
async fn saves_nothing(transaction: &mut Transaction<'_>, id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[distributed_lock(key = "order:<id>", idempotent = "24h")]
#[allow(deprecated)]
async fn allowed(transaction: &mut Transaction<'_>, id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[distributed_lock(key = "order:<id>", idempotent = "24h")]
async fn allowed_here(#[allow(deprecated)] transaction: &mut Transaction<'_>, id: u64) -> Result<u64, LockError> {
    Ok(id)
}

fn main() {}
