//! Tests that `idempotent` works with an `impl Trait` return type, which isn't a `Result` and can't
//! be named.

use distlock::distributed_lock;
use serde::Serialize;
use serde::de::DeserializeOwned;

#[distributed_lock(key = "label:<id>", idempotent = "24h", or_else = |_| 0)]
async fn label(id: u32) -> impl Serialize + DeserializeOwned {
    id
}

fn main() {
    drop(label(1));
}
