//! Protects a cache with a read-write lock. Run it with `cargo run --example shared_cache`.
//!
//! Readers share the lock, while a rebuild holds it exclusively. The writer waits for the current
//! readers, and new readers wait for the writer, so no reader sees a half-built price list. The
//! locks are stored in memory by default. Set `REDIS_URL` to share them between several processes.

use std::error::Error;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use distlock::{LockError, LockManager, distributed_lock};

/// The versions of the two halves of the price list. They differ during a rebuild.
static HALVES: [AtomicU64; 2] = [AtomicU64::new(1), AtomicU64::new(1)];

#[distributed_lock(key = "prices", global, mode = read, ttl = "5s", wait = "10s")]
async fn quote() -> Result<(u64, u64), LockError> {
    let first = HALVES[0].load(Ordering::SeqCst);
    tokio::time::sleep(Duration::from_millis(30)).await;
    Ok((first, HALVES[1].load(Ordering::SeqCst)))
}

#[distributed_lock(key = "prices", global, mode = write, ttl = "5s", wait = "10s")]
async fn rebuild(asked: Instant) -> Result<(), LockError> {
    println!(
        "rebuilding the price list after waiting {} ms for the write lock",
        asked.elapsed().as_millis()
    );
    for half in &HALVES {
        half.fetch_add(1, Ordering::SeqCst);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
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
        assert_eq!(first, second, "a reader saw a half-built price list");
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
    println!("5 readers fetched {quotes} quotes, and none saw a half-built price list");

    locks.shutdown(Duration::from_secs(1)).await;
    Ok(())
}
