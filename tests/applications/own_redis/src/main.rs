//! Checks that distlock works in an application that has its own dependency on the `redis` crate.

use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use distlock::{LockError, LockManager, distributed_lock};
use harness::cluster::Cluster;
use harness::server::Server;
use redis::AsyncCommands;

static WORKING: AtomicBool = AtomicBool::new(false);

#[distributed_lock(key = "order:<id>", wait = "20s", manager = locks)]
async fn pay(locks: &LockManager, id: u64) -> Result<(), LockError> {
    assert!(
        !WORKING.swap(true, Ordering::SeqCst),
        "two calls at once for order {id}"
    );
    tokio::time::sleep(Duration::from_millis(5)).await; // Simulate some work.
    WORKING.store(false, Ordering::SeqCst);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    let server = Server::start().await;
    let client = redis::Client::open(server.url())?;
    let mut connection = client.get_multiplexed_async_connection().await?;
    let locks = LockManager::builder().redis_client(client).build().await?;
    let guard = locks.lock("order:1").acquire().await?;
    assert!(
        connection.exists::<_, bool>("lock:{order:1}").await?,
        "the lock is not on the server"
    );
    guard.release().await?;
    assert!(
        !connection.exists::<_, bool>("lock:{order:1}").await?,
        "the lock was not released"
    );

    let cluster = Cluster::start(3, 0).await;
    let (one, another) = (
        LockManager::connect(&cluster.url()).await?,
        LockManager::connect(&cluster.url()).await?,
    );
    for id in 1..=3 {
        let mut calls = tokio::task::JoinSet::new();
        for locks in [&one, &another].repeat(10) {
            let locks = locks.clone();
            calls.spawn(async move { pay(&locks, id).await });
        }
        while let Some(call) = calls.join_next().await {
            call??;
        }
    }
    Ok(())
}
