//! Uses a fencing token to make Redis reject a write from a stale lock holder. Run it with
//! `REDIS_URL=redis://127.0.0.1 cargo run --example fenced_writes`.
//!
//! A process can be paused (by SIGSTOP or a VM suspend), resume after its lease has expired, and
//! carry on writing. A lock alone can't prevent this. To protect the data, each write includes a
//! fencing token, and Redis rejects any token that is lower than the highest it has seen.

use std::error::Error;

use distlock::{FencingToken, LockManager};
use redis::Script;

const VALUE: &str = "example:{balance}";
const FENCE: &str = "example:{balance}:fence";

/// Sets the value, unless a writer with a higher token has already set it. Returns `true` if the
/// write was accepted.
async fn set(redis: &redis::Client, value: &str, token: FencingToken) -> redis::RedisResult<bool> {
    let mut connection = redis.get_multiplexed_async_connection().await?;
    let script = Script::new(FencingToken::REDIS_SET);
    let mut call = script.key(VALUE);
    call.key(FENCE)
        .arg(value)
        .arg(token.get())
        .invoke_async(&mut connection)
        .await
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Ok(url) = std::env::var("REDIS_URL") else {
        println!(
            "this example needs a Redis server; set `REDIS_URL`, for example to redis://127.0.0.1"
        );
        return Ok(());
    };
    let (locks, redis) = (LockManager::connect(&url).await?, redis::Client::open(url)?);

    // Simulate a paused process, which still has its token after it has lost the lock.
    let slow = locks.lock("balance").fencing_token(true).acquire().await?;
    let late = slow
        .lease()
        .fencing_token()
        .ok_or("the lease has no fencing token")?;
    println!("the first holder receives fencing token {late}, then stalls and loses the lock");
    drop(slow);

    let fast = locks
        .lock("balance")
        .fencing_token(true)
        .wait(std::time::Duration::from_secs(5))
        .acquire()
        .await?;
    let token = fast
        .lease()
        .fencing_token()
        .ok_or("the lease has no fencing token")?;
    println!(
        "the second holder writes with the newer token {token} (accepted: {})",
        set(&redis, "90", token).await?
    );
    fast.release().await?;

    println!(
        "the first holder resumes and writes with its stale token (accepted: {})",
        set(&redis, "100", late).await?
    );
    Ok(())
}
