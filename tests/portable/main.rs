//! Tests that run on Linux, macOS and Windows. The file store tests don't need a server. The Redis
//! tests are ignored by default, and read the server's URL from `PORTABLE_REDIS_URL`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a panic says what broke"
)]

mod kills;
#[cfg(windows)]
mod windows;

use std::time::Duration;

use distlock::{LockError, LockManager};
use futures_util::future::try_join_all;
use tempfile::TempDir;

/// A generous timeout. Its only purpose is to turn a hang into a failure.
const LONG: Duration = Duration::from_secs(60);

/// Returns a new folder and the URL of a store inside it, written as a user would write it.
fn folder() -> (TempDir, String) {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("file://{}", folder.path().join("my locks").display());
    (folder, url)
}

fn redis() -> String {
    std::env::var("PORTABLE_REDIS_URL").expect("`cargo xtask test windows` sets this")
}

async fn connect(url: &str) -> LockManager {
    let builder = LockManager::builder().url(url).connect_timeout(LONG);
    builder.command_timeout(LONG).build().await.unwrap()
}

async fn pay(locks: &LockManager, key: &str, value: u64) -> Result<u64, LockError> {
    let request = locks.lock(key).wait(LONG).idempotent(60 * LONG).name("pay");
    request.run(async { Ok(value) }).await
}

#[tokio::test]
#[cfg_attr(target_os = "linux", ignore = "the behaviour suite has it")]
async fn the_file_store_passes_the_conformance_tests() {
    let (_folder, url) = folder();
    distlock::conformance::check(connect(&format!("{url}?prefix=Shop:")).await.store()).await;
}

#[tokio::test]
#[ignore = "needs a Redis"]
async fn redis_passes_the_conformance_tests() {
    distlock::conformance::check(connect(&redis()).await.store()).await;
}

#[tokio::test]
async fn concurrent_calls_with_the_same_key_return_the_same_result_on_the_file_store() {
    let (_folder, url) = folder();
    let managers = [connect(&url).await, connect(&url).await];
    let calls = (0..400).map(|number: u64| {
        let locks = &managers[usize::from(number.is_multiple_of(2))];
        async move { pay(locks, &format!("order:{}", number / 4), number).await }
    });
    for receipts in try_join_all(calls).await.unwrap().chunks(4) {
        assert_eq!(receipts, [receipts[0]; 4]);
    }
}
