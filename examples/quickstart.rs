//! The shortest whole program: eight requests pay three orders, all at the same time. Each order is charged once.
//!
//! `cargo run --example quickstart` keeps locks and results in memory. With `REDIS_URL=redis://127.0.0.1` they are in Redis: start
//! it a second time, and it charges nothing.

use std::error::Error;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use distlock::{LockError, LockManager, distributed_lock};

static CHARGES: AtomicU32 = AtomicU32::new(0);

// One lock and one result for each order. Callers wait for it for up to ten seconds.
#[distributed_lock(key = "order:<id>", ttl = "5s", wait = "10s", idempotent = "24h", on_drop = finish)]
async fn pay(id: u64, request: u64) -> Result<String, LockError> {
    tokio::time::sleep(Duration::from_millis(60)).await; // stands for the payment provider
    CHARGES.fetch_add(1, Ordering::Relaxed);
    Ok(format!("receipt {request}"))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let locks = match std::env::var("REDIS_URL") {
        Ok(url) => LockManager::connect(&url).await?,
        Err(_) => LockManager::in_memory(),
    };
    // From here on, annotated functions of this process use it.
    locks.install()?;

    let requests: Vec<_> = (0..8).map(|request| tokio::spawn(pay(request % 3, request))).collect();
    for (request, paid) in requests.into_iter().enumerate() {
        println!("request {request} pays order {}, and gets {}", request % 3, paid.await??);
    }
    let charges = CHARGES.load(Ordering::Relaxed);
    println!("8 requests for 3 orders, {charges} charges");
    assert!(charges <= 3, "an order was charged twice");
    locks.shutdown(Duration::from_secs(1)).await;
    Ok(())
}
