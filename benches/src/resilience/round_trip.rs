//! Measures the time that the round-trip check adds to the first call of an idempotent function, on
//! a local Redis.

use std::cell::Cell;
use std::time::{Duration, Instant};

use distlock::{LockError, LockManager};
use harness::server::Server;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Scenario;
use crate::statistics::{quantile, sorted};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "roundtrip",
    title: "The JSON round trip",
    about: "The first idempotent call reads its result back. The figures are medians of 41 interleaved rounds with and without that check.",
    columns: &["bytes of JSON", "time, relative to no check", "added µs"],
    cases: &["1 line", "15 lines", "1500 lines"],
    run: |case| Box::pin(run(case)),
};

const ROUNDS: usize = 41;

#[derive(Clone, Serialize, Deserialize)]
struct Line {
    article: String,
    cents: u64,
    tax: f64,
    note: Option<String>,
}

/// The baseline. It saves the same JSON, and is `null` from then on, so the check only skips over
/// the text once.
struct Unchecked(Cell<Option<Vec<Line>>>);

impl Serialize for Unchecked {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.take().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Unchecked {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Unchecked, D::Error> {
        IgnoredAny::deserialize(deserializer).map(|_| Unchecked(Cell::new(None)))
    }
}

async fn run(case: &str) -> String {
    let lines = case.split(' ').next().unwrap().parse().unwrap();
    let server = Server::start().await;
    let url = server.url();
    // The calls get a runtime with one thread, so that no switch between threads adds to their
    // time.
    tokio::task::spawn_blocking(move || measure(&url, lines))
        .await
        .unwrap()
        .unwrap()
}

#[tokio::main(flavor = "current_thread")]
async fn measure(url: &str, lines: u64) -> Result<String, LockError> {
    let locks = LockManager::connect(url).await?;
    let calls = match lines {
        1 => 500,
        15 => 300,
        _ => 20,
    };
    let line = |cents| Line {
        article: format!("article-{cents:06}"),
        cents,
        tax: 0.19,
        note: None,
    };
    let receipt: Vec<Line> = (0..lines).map(line).collect();
    let mut ratios = Vec::new();
    let mut added = Vec::new();
    for _ in 0..ROUNDS {
        let without = micros_per_call(&locks, calls, || {
            Unchecked(Cell::new(Some(receipt.clone())))
        })
        .await?;
        let with = micros_per_call(&locks, calls, || receipt.clone()).await?;
        ratios.push(with / without);
        added.push(with - without);
    }
    let [ratio, added] = [ratios, added].map(|values| quantile(&sorted(values), 0.5).unwrap());
    Ok(format!(
        "{} | {ratio:.2} | {added:+.1}",
        serde_json::to_string(&receipt).unwrap().len()
    ))
}

async fn micros_per_call<T: Serialize + DeserializeOwned>(
    locks: &LockManager,
    calls: u32,
    result: impl Fn() -> T,
) -> Result<f64, LockError> {
    let begin = Instant::now();
    for _ in 0..calls {
        let request = locks
            .lock(fastrand::u64(..).to_string())
            .idempotent(Duration::from_secs(1));
        request.run(async { Ok::<T, LockError>(result()) }).await?;
    }
    Ok(begin.elapsed().as_secs_f64() * 1e6 / f64::from(calls))
}
