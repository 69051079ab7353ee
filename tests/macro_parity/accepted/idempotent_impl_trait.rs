//! A plain return type that has no name.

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
