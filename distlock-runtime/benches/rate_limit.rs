//! Four processes call a function with `permits = 10, min_hold = "1s"` as often as they can, on Redis.

#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use std::time::{Duration, UNIX_EPOCH};

use distlock::{LockError, LockManager, distributed_lock};
use futures_util::future::join_all;
use harness::process::{Child, emit, role};
use harness::server::Server;

const TIME: Duration = Duration::from_secs(30);

#[distributed_lock(key = "geocoder", permits = 10, min_hold = "1s", wait = "60s")]
async fn start() -> Result<(), LockError> {
    emit("start", UNIX_EPOCH.elapsed().unwrap().as_secs_f64());
    Ok(())
}

#[tokio::main]
async fn main() {
    if let Some((_, arguments)) = role() {
        LockManager::connect(&arguments[0]).await.unwrap().install().unwrap();
        let caller = async |_| {
            loop {
                start().await.unwrap();
            }
        };
        return drop(tokio::time::timeout(TIME, join_all((0..10).map(caller))).await);
    }
    let server = Server::start().await;
    let url = server.url();
    let children = join_all((0..4).map(async |_| Child::spawn("caller", &[&url]).await)).await;
    join_all(children.iter().map(Child::wait)).await;
    let output: String = children.iter().map(Child::output).collect();
    let mut starts: Vec<f64> = output.lines().filter_map(|line| line.strip_prefix("@start ")?.parse().ok()).collect();
    starts.sort_by(f64::total_cmp);
    let most =
        starts.iter().map(|from| starts.iter().filter(|start| (*from..from + 1.0).contains(*start)).count()).max();
    let count = f64::from(u32::try_from(starts.len()).unwrap());
    println!("most starts in a second: {}; average: {:.2}", most.unwrap(), count / TIME.as_secs_f64());
}
