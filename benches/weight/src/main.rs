//! A small service that pays one order: without a lock, with rslock, or with distlock's basic
//! attribute.

use redis::AsyncCommands;

type Error = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), Error> {
    let url = std::env::var("REDIS_URL")?;

    #[cfg(feature = "distlock")]
    distlock::LockManager::connect(&url).await?.install()?;

    #[cfg(feature = "rslock")]
    let _guard = rslock::LockManager::new(vec![url.as_str()])
        .acquire("order:42", std::time::Duration::from_secs(30))
        .await?;

    println!("{}", tokio::spawn(pay(url, 42)).await??);
    Ok(())
}

#[cfg_attr(
    feature = "distlock",
    distlock::distributed_lock(key = "order:<id>", ttl = "30s", retry = 3)
)]
async fn pay(url: String, id: u64) -> Result<serde_json::Value, Error> {
    let client = redis::Client::open(url)?;
    let mut connection = client.get_multiplexed_async_connection().await?;
    let receipt: String = connection.get(format!("receipt:{id}")).await?;

    tracing::info!(id, "the order is paid");
    Ok(serde_json::from_str(&receipt)?)
}
