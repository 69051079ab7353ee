//! Uses a distributed semaphore to limit an API to five concurrent calls across all processes. Run
//! it with `cargo run --example limited_api`.
//!
//! Set `REDIS_URL=redis://127.0.0.1` to store the permits in Redis. You can then start the example
//! in several terminals, and the processes will share the five permits. If a process is killed, its
//! permits expire after `ttl`. A pause, a crash or a failover can briefly exceed the limit.

use std::error::Error;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use distlock::{LockError, LockManager, distributed_lock};

static CALLS: AtomicU64 = AtomicU64::new(0);
static MOST: AtomicU64 = AtomicU64::new(0);

// `wait` is longer than `ttl`, so a crashed process's permits expire before a waiting call gives
// up. Cancelling a call wouldn't stop a request that it has sent, so `on_drop = finish` holds the
// permit until the API responds, even if the caller times out.
#[distributed_lock(
    key = "geocoder",
    global,
    permits = 5,
    ttl = "10s",
    wait = "30s",
    max_hold = "1m",
    on_drop = finish,
)]
async fn geocode(address: u64, asked: Instant) -> Result<(), LockError> {
    let calls = CALLS.fetch_add(1, Ordering::SeqCst) + 1;
    MOST.fetch_max(calls, Ordering::SeqCst);
    println!(
        "address {address:>2}: waited {:>4} ms for a permit (calls now running: {calls})",
        asked.elapsed().as_millis()
    );

    // Simulate the API call.
    tokio::time::sleep(Duration::from_millis(100)).await;

    CALLS.fetch_sub(1, Ordering::SeqCst);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let locks = match std::env::var("REDIS_URL") {
        Ok(url) => LockManager::connect(&url).await?,
        Err(_) => LockManager::in_memory(),
    };
    locks.install()?;

    let calls: Vec<_> = (0..20)
        .map(|address| tokio::spawn(geocode(address, Instant::now())))
        .collect();
    for call in calls {
        call.await??;
    }

    let most = MOST.load(Ordering::SeqCst);
    println!("this process geocoded 20 addresses with at most {most} concurrent calls");
    assert!(most <= 5, "more than five calls ran concurrently");

    locks.shutdown(Duration::from_secs(1)).await;
    Ok(())
}
