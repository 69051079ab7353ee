//! Measures the load that one run of a job puts on the store.

use std::time::Duration;

use tokio::task::JoinSet;

use super::{Registered, Starts, fill_histories, next_due, schedule, sleep_until};
use crate::resilience::meter::Meter;
use crate::resilience::service::{replicas, seconds};
use crate::resilience::{Scenario, numbers};

pub(in crate::resilience) const TRAFFIC: Scenario = Scenario {
    name: "fleet/runs",
    title: "One run of a job",
    about: "The replicas have ten empty jobs with a full history, which are due every 2 s. The figures are those of all replicas in five \
            periods, divided by the runs. They include the polls for triggers.",
    columns: &["requests", "commands", "buffers", "bytes"],
    cases: &[
        "Redis, 1 replica",
        "Redis, 2 replicas",
        "Redis, 10 replicas",
        "PostgreSQL, 1 replica",
        "PostgreSQL, 2 replicas",
        "PostgreSQL, 10 replicas",
    ],
    run: |case| Box::pin(run(case)),
};

const JOBS: usize = 10;

const PERIOD: Duration = seconds(2);

const ROUNDS: u32 = 5;

async fn run(case: &str) -> String {
    let meter = Meter::start(case).await;
    let replicas = replicas(&meter.url, numbers(case)[0]).await;
    fill_histories(&replicas[0], JOBS, PERIOD).await;

    let registered = Registered::install();
    let (starts, mut tasks) = (Starts::default(), JoinSet::new());
    for locks in &replicas {
        schedule(locks, JOBS, PERIOD, &starts, &mut tasks);
    }
    registered.reach(JOBS * replicas.len()).await;

    // The first two runs of each job are a warm-up. The measurement starts and ends halfway between
    // two scheduled runs.
    let warm = next_due(PERIOD) + PERIOD;
    let last = warm + PERIOD * ROUNDS;
    sleep_until(warm + PERIOD / 2).await;
    let cost = meter.cost_of(sleep_until(last + PERIOD / 2)).await;
    cost.cells(starts.rounds(last, PERIOD, ROUNDS).concat().len())
}
