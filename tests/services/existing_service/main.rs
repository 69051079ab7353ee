//! Tests `examples/existing_service`, and the recipes from its guide, on real servers.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a panic is how a test says what broke"
)]

mod replica;

mod errors;
mod other_locks;
mod recipes;
mod rolling;
mod shutdown;

use std::time::Duration;

use distlock::LockManager;

/// A generous timeout. Its only purpose is to turn a hang into a failure.
const LONG: Duration = Duration::from_secs(60);

/// A URL query string that stores each lock under its exact key, without a prefix.
const BARE: &str = "?keys=bare&prefix=";

async fn connect(url: &str) -> LockManager {
    let builder = LockManager::builder().url(url).ttl(10 * LONG);
    let builder = builder.connect_timeout(LONG).command_timeout(LONG);
    builder.build().await.unwrap()
}
