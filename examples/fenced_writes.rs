//! Uses a fencing token to make Redis reject a write from a stale lock holder. Run it with
//! `REDIS_URL=redis://127.0.0.1 cargo run --example fenced_writes`.
//!
//! A process can be paused (by SIGSTOP or a VM suspend), resume after its lease has expired, and
//! carry on writing. A lock alone can't prevent this. To protect the data, each holder stores its
//! fencing token before it reads, and Redis rejects any write with a lower token.

use std::error::Error;

use distlock::{FencingToken, LockManager};
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, Script};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const BALANCE: &str = "example:{balance}";
const FENCE: &str = "example:{balance}:fence";

#[tokio::main]
async fn main() -> Result<()> {
    let Ok(url) = std::env::var("REDIS_URL") else {
        println!(
            "this example needs a Redis server; set `REDIS_URL`, for example to redis://127.0.0.1"
        );
        return Ok(());
    };
    deposit_twice(&url).await
}

async fn deposit_twice(url: &str) -> Result<()> {
    let locks = LockManager::connect(url).await?;
    let client = redis::Client::open(url)?;
    let redis = &mut client.get_multiplexed_async_connection().await?;

    // Simulate a paused process, which still has its token after it has lost the lock.
    let first = locks.lock("balance").fencing_token(true).acquire().await?;
    let stale_token = first.lease().fencing_token().ok_or("no fencing token")?;
    let stale_balance = read(redis, stale_token).await?;
    first.release().await?;
    println!("the first holder reads {stale_balance}, then stalls and loses the lock");

    let second = locks.lock("balance").fencing_token(true).acquire().await?;
    let token = second.lease().fencing_token().ok_or("no fencing token")?;
    let balance = read(redis, token).await?;
    println!("the second holder reads {balance}");

    // If Redis accepted this deposit, the second holder's write would erase it.
    match set(redis, BALANCE, stale_balance + 10, stale_token).await {
        Ok(()) => return Err("Redis accepted a stale write".into()),
        Err(error) => println!("the first holder resumes, but its deposit fails: {error}"),
    }

    set(redis, BALANCE, balance + 20, token).await?;
    println!("the second holder deposits 20");
    Ok(second.release().await?)
}

/// Stores the token and then reads the balance, which earlier holders can no longer change.
async fn read(redis: &mut MultiplexedConnection, token: FencingToken) -> Result<u64> {
    set(redis, FENCE, token.get(), token).await?;
    let balance: Option<u64> = redis.get(BALANCE).await?;
    Ok(balance.unwrap_or(0))
}

/// Sets a key, unless a later holder has already stored its token.
async fn set(
    redis: &mut MultiplexedConnection,
    key: &str,
    value: u64,
    token: FencingToken,
) -> Result<()> {
    let script = Script::new(FencingToken::REDIS_SET);
    let mut call = script.key(key);
    call.key(FENCE).arg(value).arg(token.get());

    let is_accepted: bool = call.invoke_async(redis).await?;
    if !is_accepted {
        return Err("a later holder has taken over".into());
    }
    Ok(())
}
