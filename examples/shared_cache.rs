//! Protects a cache with a read-write lock. Run it with `cargo run --example shared_cache`.
//!
//! Readers share the lock, while a rebuild holds it exclusively. The writer waits for the current
//! readers, and new readers wait for the writer, so the prices don't change during a quote. The
//! locks are stored in memory by default. Set `REDIS_URL` to share them between several processes.

use std::error::Error;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use distlock::{LockError, LockManager, distributed_lock};

/// A stand-in for the cache. In every version of the list, both items have the same price.
fn prices() -> MutexGuard<'static, [u64; 2]> {
    static PRICES: Mutex<[u64; 2]> = Mutex::new([100, 100]);
    PRICES.lock().unwrap_or_else(PoisonError::into_inner)
}

#[distributed_lock(key = "prices", global, mode = read, ttl = "10s", wait = "15s")]
async fn quote() -> Result<(u64, u64), LockError> {
    let [first, _] = *prices();
    tokio::time::sleep(Duration::from_millis(30)).await;
    let [_, second] = *prices();
    Ok((first, second))
}

#[distributed_lock(key = "prices", global, mode = write, ttl = "10s", wait = "15s")]
async fn rebuild(asked: Instant) -> Result<(), LockError> {
    println!(
        "rebuilding the price list after waiting {} ms for the write lock",
        asked.elapsed().as_millis()
    );

    let mut draft = *prices();
    for price in &mut draft {
        *price += 1;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    // Publish the list in one step, so that an interrupted rebuild can't leave half of it changed.
    *prices() = draft;
    println!("finished rebuilding the price list");
    Ok(())
}

/// Requests quotes in a loop, so that the lock always has a reader.
async fn read_on(reader: u64, until: Instant) -> Result<u64, LockError> {
    // Stagger the readers so that they never all release the lock at the same time.
    tokio::time::sleep(Duration::from_millis(7 * reader)).await;

    let mut quotes = 0;
    while Instant::now() < until {
        let (first, second) = quote().await?;
        assert_eq!(first, second, "a quote mixed old and new prices");
        quotes += 1;
    }
    Ok(quotes)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let locks = match std::env::var("REDIS_URL") {
        Ok(url) => LockManager::connect(&url).await?,
        Err(_) => LockManager::in_memory(),
    };
    locks.install()?;

    let until = Instant::now() + Duration::from_secs(1);
    let readers: Vec<_> = (0..5)
        .map(|reader| tokio::spawn(read_on(reader, until)))
        .collect();

    for _ in 0..3 {
        tokio::time::sleep(Duration::from_millis(200)).await;
        rebuild(Instant::now()).await?;
    }

    let mut quotes = 0;
    for reader in readers {
        quotes += reader.await??;
    }
    println!("5 readers fetched {quotes} quotes, and none mixed old and new prices");

    locks.shutdown(Duration::from_secs(1)).await;
    Ok(())
}
