//! Starts PostgreSQL, and injects faults into it. None of the faults cause data loss, but moving
//! the server's clock forward makes leases expire early.

use async_trait::async_trait;
use harness::eventually::eventually;
use harness::postgres::{Postgres, query_at};
use tokio::time::sleep;
use tokio_postgres::{NoTls, Row};

use super::Backend;
use crate::inject::step;
use crate::plan::{Fault, FaultKind};
use crate::rights::USER;
use crate::scale::scaled;
use crate::timestamp::Timestamp;
use crate::watch::{Entry, PAUSE, note};
use crate::world::World;

/// The privileges that the documentation lists, plus those that every user has by default.
const RIGHTS: [&str; 3] = [
    "SELECT, INSERT, UPDATE, DELETE ON distlock_locks, distlock_callers, distlock_results",
    "USAGE ON SCHEMA public",
    "CONNECT ON DATABASE postgres",
];

const TABLES: [&str; 3] = ["distlock_locks", "distlock_callers", "distlock_results"];

/// Starts a server with distlock's tables and a user that has only the privileges it needs.
pub(super) async fn start(has_clock_faults: bool) -> Postgres {
    // Log slow statements, so that the log of a failed run shows which requests were slow.
    let options = Postgres::options().setting("log_min_duration_statement", "200");
    let options = if has_clock_faults {
        options.own_clock()
    } else {
        options
    };
    let server = options.start().await;
    server.run(&distlock::postgres::migration("public")).await;
    server.run(include_str!("postgres.sql")).await;
    server.run(&format!("CREATE ROLE {USER} LOGIN")).await;
    for right in RIGHTS {
        server
            .run(&format!(
                "REVOKE {right} FROM PUBLIC; GRANT {right} TO {USER}"
            ))
            .await;
    }
    server
}

#[async_trait(?Send)]
impl Backend for Postgres {
    fn addresses(&self) -> Vec<String> {
        vec![self.address()]
    }

    fn url(&self, hosts: &str) -> String {
        self.url_at(hosts)
    }

    async fn inject(&self, world: &World, fault: &Fault) {
        match fault.kind {
            FaultKind::Freeze => {
                self.freeze();
                sleep(fault.lasts).await;
                self.thaw();
            }
            FaultKind::RestartWithData => {
                self.kill();
                sleep(fault.lasts).await;
                self.restart().await;
            }
            FaultKind::Disconnect => {
                let others = "backend_type = 'client backend' AND pid <> pg_backend_pid()";
                run(
                    self,
                    &format!(
                        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {others}"
                    ),
                )
                .await;
            }
            FaultKind::LockTable => {
                let (table, seconds) = (
                    TABLES[fault.victim % TABLES.len()],
                    fault.lasts.as_secs_f64(),
                );
                run(
                    self,
                    &format!("BEGIN; LOCK TABLE {table}; SELECT pg_sleep({seconds}); COMMIT"),
                )
                .await;
            }
            FaultKind::Vacuum => {
                run(self, "CHECKPOINT").await;
                run(self, &format!("VACUUM FULL {}", TABLES.join(", "))).await;
            }
            FaultKind::Forbid(right) => {
                run(self, &format!("REVOKE {right} FROM {USER}")).await;
                sleep(fault.lasts).await;
                run(self, &format!("GRANT {right} TO {USER}")).await;
            }
            FaultKind::StepServer(seconds) => {
                step(
                    world,
                    self.clock().expect("it has its own"),
                    Vec::new(),
                    fault,
                    seconds,
                )
                .await;
            }
            _ => {}
        }
    }

    async fn watch(&self, world: &World) {
        let crashes = || -> Vec<_> {
            let is_crash = |line: &&str| line.contains("was terminated by signal");
            self.log()
                .lines()
                .filter(is_crash)
                .map(str::to_owned)
                .collect()
        };
        let before = crashes().len();
        let _ = poll_snapshots(world, &self.url()).await;
        let crashes = crashes();
        assert_eq!(
            crashes.len(),
            before,
            "PostgreSQL has crashed by itself: {crashes:#?}"
        );
    }

    async fn entries(&self) -> Vec<String> {
        self.query("SELECT name FROM stands")
            .await
            .into_iter()
            .flatten()
            .flatten()
            .collect()
    }

    fn logs(&self) -> Vec<String> {
        vec![self.log()]
    }
}

/// Runs idempotent statements, and retries them while the server recovers from a crash.
async fn run(server: &Postgres, sql: &str) {
    eventually(sql, async || query_at(&server.url(), sql).await.is_ok()).await;
}

async fn poll_snapshots(world: &World, url: &str) -> Result<(), tokio_postgres::Error> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    // The task exits when the client is dropped.
    tokio::spawn(connection);
    let snapshot = client
        .prepare("SELECT name, millis, value FROM stands")
        .await?;
    loop {
        let sent = Timestamp::now();
        let rows = client.query(&snapshot, &[]).await?;
        let entry = |row: &Row| (row.get(0), row.get(1), vec![row.get(2)]);
        note(
            world,
            sent,
            0,
            &rows.iter().map(entry).collect::<Vec<Entry>>(),
        );
        sleep(scaled(PAUSE)).await;
    }
}
