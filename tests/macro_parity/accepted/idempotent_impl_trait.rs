//! Tests that `idempotent` works with an `impl Trait` in the return type, which can't be named.

use distlock::{LockError, distributed_lock};
use serde::Serialize;
use serde::de::DeserializeOwned;

#[distributed_lock(key = "label:<id>", idempotent = "24h")]
async fn label(id: u32) -> Result<impl Serialize + DeserializeOwned, LockError> {
    Ok(id)
}

fn main() {
    drop(label(1));
}
