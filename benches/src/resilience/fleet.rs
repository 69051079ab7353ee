//! Measures the load that idle or nearly idle instances of a service put on their store. The code
//! calls these instances replicas.

mod election;
mod standby;

use std::future::pending;
use std::time::{Duration, UNIX_EPOCH};

use distlock::{LockError, LockManager, Schedule};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::election::Election;
pub(super) use self::standby::STANDBY;
use super::meter::Meter;
use super::service::{replicas, seconds};
use super::{Scenario, numbers};
use crate::forwarder;

pub(super) const ABOUT: &str = "\
# A fleet at rest

The replicas are lock managers in one process, with their defaults. Requests are what they send. Redis' commands include those inside \
scripts. PostgreSQL's buffers are the shared ones that `pg_stat_statements` counts. Bytes are those of both directions.";

pub(super) const REPLICAS: Scenario = Scenario {
    name: "fleet/replicas",
    title: "A minute of a fleet",
    about: "The figures are those of all replicas together, in a minute that begins after 15 s. An idle replica has waited for a lock \
            once. The connections are counted at the end.",
    columns: &["requests", "commands", "buffers", "bytes", "connections"],
    cases: &[
        "Redis, 2 replicas, idle",
        "Redis, 10 replicas, idle",
        "Redis, 100 replicas, idle",
        "Redis, 1 replica, a leader",
        "Redis, 2 replicas, a leader",
        "Redis, 10 replicas, a leader",
        "Redis, 100 replicas, a leader",
        "Redis, 1 replica, a long job",
        "Redis, 2 replicas, a long job",
        "Redis, 10 replicas, a long job",
        "Redis, 100 replicas, a long job",
        "PostgreSQL, 2 replicas, idle",
        "PostgreSQL, 10 replicas, idle",
        "PostgreSQL, 100 replicas, idle",
        "PostgreSQL, 2 replicas, a leader",
        "PostgreSQL, 10 replicas, a leader",
        "PostgreSQL, 100 replicas, a leader",
        "PostgreSQL, 2 replicas, a long job",
        "PostgreSQL, 10 replicas, a long job",
        "PostgreSQL, 100 replicas, a long job",
    ],
    run: |case| Box::pin(run(case)),
};

async fn run(case: &str) -> String {
    let meter = Meter::start(case).await;
    let replicas = replicas(&meter.url, numbers(case)[0]).await;
    if case.ends_with("a leader") {
        Election::among(&replicas).await;
    } else if case.ends_with("a long job") {
        start_long_job(&replicas).await;
    } else {
        wait_once(&replicas).await;
    }
    sleep(seconds(15)).await;

    let cost = meter.cost_of(sleep(seconds(60))).await;
    format!("{} | {}", cost.cells(), forwarder::connections())
}

/// Schedules a job that never finishes, and waits until one service instance has started it.
async fn start_long_job(replicas: &[LockManager]) {
    // A job runs whenever the Unix time is a multiple of its period. Choose a period that makes
    // this job run in a few seconds, and then not again for at least an hour.
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    let period = (3_600..now).find(|period| (6..=10).contains(&(period - now % period)));
    let period = seconds(period.unwrap());

    let (started, mut start) = watch::channel(());
    for locks in replicas {
        let started = started.clone();
        tokio::spawn(
            locks
                .lock("report")
                .schedule(Schedule::every(period), move |_| {
                    started.send_replace(());
                    pending::<Result<(), LockError>>()
                }),
        );
    }
    timeout(seconds(60), start.changed())
        .await
        .unwrap()
        .unwrap();
}

/// Makes each service instance wait for a lock once, because waiting opens a connection for
/// notifications.
async fn wait_once(replicas: &[LockManager]) {
    for (number, waiter) in replicas.iter().enumerate() {
        let holder = &replicas[(number + 1) % replicas.len()];
        let acquire = |locks: &LockManager| {
            locks
                .lock(format!("order:{number}"))
                .wait(seconds(60))
                .acquire()
        };

        let held = acquire(holder).await.unwrap();
        let waiting = tokio::spawn(acquire(waiter));
        tokio::spawn(async {
            sleep(seconds(2)).await;
            drop(held);
            drop(waiting.await);
        });
        sleep(Duration::from_millis(20)).await;
    }
}
