//! Measures operations whose cost may grow with the size of PostgreSQL's tables.

use std::error::Error;

use distlock::{LockError, LockManager, Schedule};
use tokio::time::sleep;

use crate::forwarder;
use crate::resilience::meter::Meter;
use crate::resilience::service::{replicas, seconds};
use crate::resilience::{Scenario, numbers};

pub(in crate::resilience) const SWEEP: Scenario = Scenario {
    name: "fleet/sweep",
    title: "The sweep at a start",
    about: "The replicas start on 20,000 live lock rows. The count ends when they have sent nothing for 5 s.",
    columns: &["requests", "buffers"],
    cases: &["PostgreSQL, 1 replica", "PostgreSQL, 8 replicas"],
    run: |case| Box::pin(sweep(case)),
};

pub(in crate::resilience) const LISTINGS: Scenario = Scenario {
    name: "fleet/listings",
    title: "Listings",
    about: "`doubts` and `jobs` each find five entries among a million results.",
    columns: &[
        "`doubts`, requests",
        "buffers",
        "`jobs`, requests",
        "buffers",
    ],
    cases: &["PostgreSQL"],
    run: |case| Box::pin(listings(case)),
};

const ENTRIES: usize = 5;

async fn sweep(case: &str) -> String {
    let meter = Meter::start(case).await;
    let rows = "INSERT INTO distlock_locks (key, expires) \
                SELECT 'order:' || generate_series(1, 20000), now() + interval '1 h'";
    meter.run(rows).await;
    meter.run("ANALYZE distlock_locks").await;

    let start = async {
        let _running = replicas(&meter.url, numbers(case)[0]).await;
        until_silent().await;
    };
    let cost = meter.cost_of(start).await;
    format!("{} | {}", cost.requests, cost.buffers.unwrap())
}

async fn until_silent() {
    for _ in 0..60 {
        let sent = forwarder::requests();
        sleep(seconds(5)).await;
        if forwarder::requests() == sent {
            return;
        }
    }
    panic!("the replicas keep sending requests");
}

async fn listings(case: &str) -> String {
    let meter = Meter::start(case).await;
    let replicas = replicas(&meter.url, 2).await;
    let (service, operator) = (&replicas[0], &replicas[1]);
    leave_doubts_and_jobs(service).await;

    // Insert in batches, because a single statement could time out on a busy machine.
    for part in 0..10 {
        let rows = format!(
            "INSERT INTO distlock_results (key, result, expires) \
             SELECT 'order:{part}' || generate_series(1, 100000), '{{}}', now() + interval '1 day'"
        );
        meter.run(&rows).await;
    }
    meter.run("VACUUM ANALYZE distlock_results").await;

    let doubts = async { assert_eq!(operator.doubts("").await.unwrap().len(), ENTRIES) };
    let jobs = async { assert_eq!(operator.jobs("").await.unwrap().len(), ENTRIES) };
    [meter.cost_of(doubts).await, meter.cost_of(jobs).await]
        .map(|cost| format!("{} | {}", cost.requests, cost.buffers.unwrap()))
        .join(" | ")
}

/// Creates in-doubt keys and scheduled jobs, and then shuts the lock manager down. Otherwise it
/// would keep polling for job triggers, and those requests would be included in the measurement.
async fn leave_doubts_and_jobs(locks: &LockManager) {
    let day = seconds(86_400);
    for number in 0..ENTRIES {
        let payment = locks.lock(format!("payment:{number}")).idempotent(day);
        let failure = async { Err::<(), Box<dyn Error + Send + Sync>>("no answer".into()) };
        payment.at_most_once().run(failure).await.unwrap_err();

        let job = locks.lock(format!("job:{number}"));
        tokio::spawn(job.schedule(Schedule::every(day), |_| async { Ok::<_, LockError>(()) }));
    }

    while locks.jobs("").await.unwrap().len() < ENTRIES {
        sleep(seconds(1)).await;
    }
    locks.shutdown(seconds(10)).await;
}
