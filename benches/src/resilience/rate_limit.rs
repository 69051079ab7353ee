//! Four processes call a function with `permits` and `min_hold` as often as they can.

use std::time::UNIX_EPOCH;

use distlock::{LockError, LockManager, distributed_lock};
use futures_util::future::join_all;
use harness::server::Server;
use harness::tied;

use super::service::seconds;
use super::{ROLE, Scenario};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "ratelimit",
    title: "Rate limits",
    about: "For 30 s, four processes with ten tasks each call a function with `permits = 10, min_hold = \"1s\"`.",
    columns: &["most starts in a second", "average"],
    cases: &["Redis"],
    run: |case| Box::pin(run(case)),
};

const SECONDS: u64 = 30;

#[distributed_lock(key = "geocoder", permits = 10, min_hold = "1s", wait = "60s")]
async fn start() -> Result<(), LockError> {
    println!("{}", UNIX_EPOCH.elapsed().unwrap().as_secs_f64());
    Ok(())
}

async fn run(case: &str) -> String {
    if case.contains("://") {
        call(case).await;
        return String::new();
    }
    let server = Server::start().await;
    let process = |_| {
        let mut command = tied::tied(std::env::current_exe().unwrap());
        command.args([ROLE, SCENARIO.name, &server.url()]);
        tokio::task::spawn_blocking(move || command.output().unwrap())
    };
    let mut starts = Vec::new();
    for output in join_all((0..4).map(process))
        .await
        .into_iter()
        .map(Result::unwrap)
    {
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        let times = String::from_utf8(output.stdout).unwrap();
        starts.extend(
            times
                .split_whitespace()
                .map(|time| time.parse::<f64>().unwrap()),
        );
    }
    let in_a_second = |from: &f64| {
        starts
            .iter()
            .filter(|start| (*from..from + 1.0).contains(*start))
            .count()
    };
    format!(
        "{} | {:.2}",
        starts.iter().map(in_a_second).max().unwrap(),
        starts.len() as f64 / SECONDS as f64
    )
}

async fn call(url: &str) {
    LockManager::connect(url).await.unwrap().install().unwrap();
    let task = async |_| {
        loop {
            start().await.unwrap();
        }
    };
    let _ = tokio::time::timeout(seconds(SECONDS), join_all((0..10).map(task))).await;
}
