//! Shows how to lock without the attribute. Use this API to acquire a lock in one function and
//! release it in another, to choose options at run time, or to lock only part of a function.
//!
//! Run `cargo run --example without_macro`. Set `REDIS_URL` to use a real server.

use std::time::Duration;

use distlock::{Backoff, LockError, LockManager};

#[tokio::main]
async fn main() -> Result<(), LockError> {
    let url = std::env::var("REDIS_URL").unwrap_or_else(|_| "memory://".to_owned());
    let locks = LockManager::builder()
        .url(url)
        .owner("example")
        .ttl(Duration::from_secs(10))
        .build()
        .await?;

    a_guard(&locks).await?;
    a_future(&locks).await?;
    a_refusal(&locks).await?;

    locks.shutdown(Duration::from_secs(1)).await;
    Ok(())
}

/// A guard holds the lock until it is released or dropped. Your code keeps running even if the lock
/// is lost, so call `ensure_held` between steps. A pause can still follow that check, so also see
/// `docs/start/protect-your-data.md`.
async fn a_guard(locks: &LockManager) -> Result<(), LockError> {
    let guard = locks.lock("report:2026-11").acquire().await?;
    println!(
        "acquired `{}`; the lease expires in {:.1?} unless it is renewed",
        guard.lease().key(),
        guard.lease().remaining()
    );

    let rows = gather().await;
    guard.lease().ensure_held()?;
    println!("writing a report with {rows} rows");

    guard.release().await
}

/// `run` cancels its future if the lock is lost.
async fn a_future(locks: &LockManager) -> Result<(), LockError> {
    let backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(200))?;
    let request = locks
        .lock("index:books")
        .ttl(Duration::from_secs(20))
        .retry(5)
        .backoff(backoff);

    let books = request
        .run(async { Ok::<_, LockError>(gather().await) })
        .await?;
    println!("indexed {books} books");
    Ok(())
}

/// If a lock is busy, the error says who holds it and how much time is left on the lease.
async fn a_refusal(locks: &LockManager) -> Result<(), LockError> {
    let _held = locks.lock("nightly").acquire().await?;
    match locks.lock("nightly").retry(1).acquire().await {
        Err(error) if error.is_busy() => println!("the second call failed as expected: {error}"),
        Err(error) => return Err(error),
        Ok(_) => unreachable!("this function already holds the lock"),
    }
    Ok(())
}

async fn gather() -> u32 {
    tokio::time::sleep(Duration::from_millis(20)).await;
    42
}
