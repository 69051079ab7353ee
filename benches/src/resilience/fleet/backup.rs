//! Measures a leader election while a long-running backup prevents PostgreSQL from removing old row
//! versions.

use tokio::time::sleep;

use super::election::Election;
use crate::cpu;
use crate::database::POSTMASTER;
use crate::resilience::meter::number;
use crate::resilience::service::{postgres, replicas, seconds};
use crate::resilience::{Scenario, is_quick, numbers};

pub(in crate::resilience) const BACKUP: Scenario = Scenario {
    name: "backup",
    title: "During a backup",
    about: "The replicas have a leader, and no work. A transaction keeps a snapshot open, as `pg_dump` does. The errors are those in the \
            server's log, and the cores are the server's. At the end, the leader shuts down while the snapshot is still open.",
    columns: &[
        "minutes",
        "errors",
        "cores",
        "in the last minute",
        "handover, s",
    ],
    cases: &["PostgreSQL, 100 replicas"],
    run: |case| Box::pin(run(case)),
};

async fn run(case: &str) -> String {
    let server = postgres().await;
    server.run(&distlock::postgres::migration("public")).await;
    let postmaster = u32::try_from(number(&server, POSTMASTER).await).unwrap();
    let busy_minutes = || cpu::of_family(postmaster).unwrap() / 60e6;
    let logged_errors = || server.log().matches("ERROR:").count();

    let replicas = replicas(&server.url(), numbers(case)[0]).await;
    let mut election = Election::among(&replicas).await;
    sleep(seconds(15)).await;

    let backup = server.session().await;
    backup
        .query("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM distlock_locks")
        .await;
    let minutes = if is_quick() { 1 } else { 10 };
    let (earlier_errors, at_start) = (logged_errors(), busy_minutes());
    sleep(seconds(60 * (minutes - 1))).await;
    let before_last = busy_minutes();
    sleep(seconds(60)).await;
    let at_end = busy_minutes();

    let handover = election.hand_over().await;
    format!(
        "{minutes} | {} | {:.3} | {:.3} | {handover:.3}",
        logged_errors() - earlier_errors,
        (at_end - at_start) / minutes as f64,
        at_end - before_last
    )
}
