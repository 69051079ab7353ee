//! Measures a contended PostgreSQL lock over a direct connection, a TCP forwarder and a connection
//! pooler.

use std::time::{Duration, Instant};

use distlock::{LockError, LockManager};
use harness::postgres::Pooler;
use tokio::task::JoinSet;

use super::Scenario;
use super::service::{connect, postgres, seconds};
use crate::forwarder;
use crate::statistics::{quantile, sorted};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "poolers",
    title: "A contended lock behind a forwarder or pooler",
    about: "Lock managers wait for one PostgreSQL lock in a loop, without `idempotent`, and hold it for 2 ms. The figures are medians of five \
            rounds, in which each route has a second. pgbouncer is in transaction mode.",
    columns: &[
        "direct, calls/s",
        "TCP forwarder, of direct",
        "pgbouncer, of direct",
    ],
    cases: &["2 lock managers", "8 lock managers"],
    run: |case| Box::pin(run(case)),
};

async fn run(case: &str) -> String {
    let count: usize = case.split(' ').next().unwrap().parse().unwrap();
    let server = postgres().await;
    let pooler = Pooler::start(&server).await;
    let routes = [
        server.address(),
        forwarder::before(server.address(), forwarder::POSTGRES),
        pooler.address(),
    ];
    let mut rounds = [[0.0; 3]; 5];
    for round in &mut rounds {
        for (rate, address) in round.iter_mut().zip(&routes) {
            // Create new lock managers for each measurement and drop them afterwards. Idle ones
            // would keep listening for notifications, which slows down delivery to all other
            // listeners.
            let managers = (0..count)
                .map(|_| connect(server.url_at(address)))
                .collect::<JoinSet<_>>()
                .join_all()
                .await;
            contend(&managers).await;
            *rate = contend(&managers).await;
        }
    }
    let median =
        |figure: fn(&[f64; 3]) -> f64| quantile(&sorted(rounds.iter().map(figure)), 0.5).unwrap();
    format!(
        "{:.0} | **{:.2}** | **{:.2}**",
        median(|rates| rates[0]),
        median(|rates| rates[1] / rates[0]),
        median(|rates| rates[2] / rates[0])
    )
}

/// Makes the lock managers contend for one lock, and returns the number of calls per second.
async fn contend(managers: &[LockManager]) -> f64 {
    let begin = Instant::now();
    let work = async || {
        futures_timer::Delay::new(Duration::from_millis(2)).await;
        Ok::<_, LockError>(1.0)
    };
    let calls = |locks: LockManager| async move {
        let mut calls = 0.0;
        while begin.elapsed() < seconds(1) {
            calls += locks
                .lock("contended")
                .wait(seconds(10))
                .run(work())
                .await
                .unwrap();
        }
        calls
    };
    managers
        .iter()
        .cloned()
        .map(calls)
        .collect::<JoinSet<_>>()
        .join_all()
        .await
        .iter()
        .sum::<f64>()
        / begin.elapsed().as_secs_f64()
}
