//! Tests `examples/service` by running two instances (replicas) of it behind a load balancer, under
//! a steady stream of requests.
//!
//! `REPLICAS_FULL=true` selects the full version, which has more restarts and a longer outage. It
//! also asserts time limits, so it needs an idle machine. `--show-output` prints the measurements.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a panic is how a test says what broke"
)]

/// Defines two tests for each function: one on Redis and one on PostgreSQL.
macro_rules! on_both_stores {
    ($($test:ident),+ $(,)?) => {$(
        mod $test {
            #[tokio::test]
            async fn redis() {
                super::$test(crate::store::Store::redis().await).await;
            }

            #[tokio::test]
            async fn postgres() {
                super::$test(crate::store::Store::postgres().await).await;
            }
        }
    )+};
}

mod balancer;
mod clients;
mod deployment;
mod replica;
mod store;
mod traffic;

mod retries;
mod shutdown;
mod startup;

use std::time::Duration;

fn is_full() -> bool {
    std::env::var("REPLICAS_FULL").is_ok_and(|full| full == "true")
}

/// Prints a measured time. If `REPLICAS_FULL` is set, also asserts that the time is within `limit`.
fn check_time(what: &str, time: Duration, limit: Duration) {
    println!("{what}: {time:.1?}");
    assert!(
        !is_full() || time <= limit,
        "{what}: {time:?} exceeds {limit:?}"
    );
}
