//! Measures the file and MySQL stores, which both store one record for each key.

use std::sync::Arc;
use std::time::{Duration, Instant};

use distlock::{LockError, LockManager};
use mysql_async::prelude::Queryable;
use mysql_async::{Opts, OptsBuilder, Pool, PoolConstraints, PoolOpts};
use tokio::task::JoinSet;
use tracing::{Instrument, info_span};

use super::Scenario;
use super::floor::Floor;
use super::service::{Store, seconds};
use crate::statistics::Spread;

pub(super) const FREE: Scenario = Scenario {
    name: "records",
    title: "A free lock",
    about: "Each call has a new key. The baseline of files is their floor: the system calls that the format needs, on up to 2 threads for \
            locks and 32 for results. Async code can't block its thread like that, so the `spawn_blocking` baseline acquires and releases \
            on Tokio's blocking threads. The `flock` baseline does so with a plain file lock. \
            The baseline of MariaDB is a hand-written `INSERT` and `DELETE`, as prepared statements on a pool of \
            16 connections. The figures are medians of nine rounds of half a second.",
    columns: &["baseline, calls/s", "distlock, calls/s", "of the baseline"],
    cases: &[
        "files, 1 task",
        "files, 64 tasks",
        "files, against `spawn_blocking`, 1 task",
        "files, against `spawn_blocking`, 64 tasks",
        "files, against `flock`, 1 task",
        "files, against `flock`, 64 tasks",
        "files, `idempotent`, 1 task",
        "files, `idempotent`, 64 tasks",
        "MariaDB, 1 task",
        "MariaDB, 64 tasks",
    ],
    run: |case| Box::pin(free(case)),
};

const LONG: Duration = seconds(3_600);

enum Contender {
    Plain(LockManager),
    Idempotent(LockManager),
    ByHand(Pool),
    Floor(Floor),
    AsyncFloor(Arc<Floor>),
    Flock(Floor),
}

impl Contender {
    async fn by_hand(url: &str) -> Contender {
        let limits = PoolOpts::new()
            .with_constraints(PoolConstraints::new(16, 16).unwrap())
            .with_reset_connection(false);
        let pool = Pool::new(
            OptsBuilder::from_opts(Opts::from_url(url).unwrap())
                .prefer_socket(false)
                .pool_opts(limits),
        );
        let table = "CREATE TABLE locks (name VARBINARY(255) PRIMARY KEY, token BIGINT UNSIGNED, until DATETIME(6))";
        pool.get_conn()
            .await
            .unwrap()
            .query_drop(table)
            .await
            .unwrap();
        Contender::ByHand(pool)
    }

    async fn cycle(&self) {
        let (key, work) = (format!("order:{}", fastrand::u64(..)), async {
            Ok::<_, LockError>(())
        });
        match self {
            Contender::Plain(locks) => locks.lock(key).run(work).await.unwrap(),
            Contender::Idempotent(locks) => {
                locks
                    .lock(key)
                    .idempotent(LONG)
                    .name("work")
                    .run(work)
                    .await
                    .unwrap();
            }
            Contender::Floor(_) => unreachable!("it has threads of its own"),
            Contender::AsyncFloor(floor) => floor.clone().call_async().await,
            Contender::Flock(floor) => floor.flock_async().await,
            Contender::ByHand(pool) => {
                let token = fastrand::u64(..);
                for statement in [
                    "INSERT INTO locks VALUES (?, ?, UTC_TIMESTAMP(6) + INTERVAL 30 SECOND)",
                    "DELETE FROM locks WHERE name = ? AND token = ?",
                ] {
                    pool.get_conn()
                        .await
                        .unwrap()
                        .exec_drop(statement, (&key, token))
                        .await
                        .unwrap();
                }
            }
        }
    }
}

/// Returns the number of calls per second.
async fn load(contender: &Arc<Contender>, tasks: usize, time: Duration) -> f64 {
    let begin = Instant::now();
    if let Contender::Floor(floor) = &**contender {
        let calls = floor.load(tasks, time);
        return calls / begin.elapsed().as_secs_f64();
    }
    let calls = |_| {
        let contender = contender.clone();
        async move {
            let mut calls = 0.0;
            while begin.elapsed() < time {
                contender.cycle().await;
                calls += 1.0;
            }
            calls
        }
    };
    let calls: f64 = (0..tasks)
        .map(|task| calls(task).instrument(info_span!("request")))
        .collect::<JoinSet<_>>()
        .join_all()
        .await
        .iter()
        .sum();
    calls / begin.elapsed().as_secs_f64()
}

async fn free(case: &str) -> String {
    crate::install_subscriber();
    let (store, tasks) = (
        Store::start(case).await,
        if case.ends_with("1 task") { 1 } else { 64 },
    );
    let is_durable = case.contains("idempotent");
    let on = if is_durable {
        Contender::Idempotent
    } else {
        Contender::Plain
    };
    let baseline = match &store {
        Store::Mysql(server) => Contender::by_hand(&server.url()).await,
        _ if case.contains("spawn_blocking") => Contender::AsyncFloor(Floor::new(false).into()),
        _ if case.contains("flock") => Contender::Flock(Floor::new(false)),
        _ => Contender::Floor(Floor::new(is_durable)),
    };
    let contenders = [baseline, on(store.connect().await)].map(Arc::new);
    if let Store::Files(_) = store {
        // Make distlock create its subfolders before the measurement, because the baseline creates
        // all 256 of its subfolders up front.
        for _ in 0..2_500 {
            contenders[1].cycle().await;
        }
    }
    let mut rates = [Vec::new(), Vec::new()];
    for round in 0..10 {
        for side in [round % 2, 1 - round % 2] {
            let rate = load(&contenders[side], tasks, seconds(1) / 2).await;
            rates[side].extend((round > 0).then_some(rate));
        }
    }
    let [baseline, ours] = rates
        .each_ref()
        .map(|rates| Spread::of(rates.clone()).unwrap().median);
    let Spread { median, low, high } = Spread::of_ratios(&rates[1], &rates[0]).unwrap();
    format!("{baseline:.0} | {ours:.0} | **{median:.2}** ({low:.2} to {high:.2})")
}
