//! What the round-trip check adds to the first call of an idempotent function, on a local Redis.

use std::cell::Cell;
use std::time::{Duration, Instant};

use distlock::{LockError, LockManager};
use harness::server::Server;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const ROUNDS: usize = 41;

#[derive(Clone, Serialize, Deserialize)]
struct Line {
    article: String,
    cents: u64,
    tax: f64,
    note: Option<String>,
}

/// The baseline. It saves the same JSON, and is `null` from then on, so the check only skips over the text once.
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

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let server = Server::start().await;
    let locks = LockManager::connect(server.url()).await?;
    for (lines, calls) in [(1, 500), (15, 300), (1_500, 20)] {
        let line = |cents| Line { article: format!("article-{cents:06}"), cents, tax: 0.19, note: None };
        let receipt: Vec<Line> = (0..lines).map(line).collect();
        let (mut ratios, mut added) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            let without = micros_per_call(&locks, calls, || Unchecked(Cell::new(Some(receipt.clone())))).await?;
            let with = micros_per_call(&locks, calls, || receipt.clone()).await?;
            ratios.push(with / without);
            added.push(with - without);
        }
        let bytes = serde_json::to_string(&receipt)?.len();
        println!("{bytes} bytes: {:.2} times as long, {:+.1} µs", median(ratios), median(added));
    }
    Ok(())
}

async fn micros_per_call<T: Serialize + DeserializeOwned>(
    locks: &LockManager,
    calls: u32,
    result: impl Fn() -> T,
) -> Result<f64, LockError> {
    let begin = Instant::now();
    for _ in 0..calls {
        let request = locks.lock(fastrand::u64(..).to_string()).idempotent(Duration::from_secs(1));
        request.run(async { Ok::<T, LockError>(result()) }).await?;
    }
    Ok(begin.elapsed().as_secs_f64() * 1e6 / f64::from(calls))
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}
