//! Keeps one scheduled job for each tenant in step with a table.
//!
//! The table is the file `tenants.txt`. Each line has a tenant's id and its period in seconds. Start
//! two replicas, and then add, change and remove lines:
//!
//! ```sh
//! printf '1 2\n2 5\n' > tenants.txt
//! DISTLOCK_URL="file://$PWD/locks" cargo run --example tenant_jobs
//! ```

use std::collections::HashMap;
use std::error::Error;
use std::time::Duration;

use distlock::{LockError, LockManager, key, scheduled};
use tokio::task::JoinHandle;

/// The period of each tenant's job.
type Table = HashMap<u64, Duration>;

/// This replica's jobs, each with its period.
type Jobs = HashMap<u64, (Duration, JoinHandle<Result<(), LockError>>)>;

#[scheduled(key = "report:<tenant>", every = period, due = due, max_hold = "10m")]
async fn report(tenant: u64, period: Duration) -> Result<(), LockError> {
    println!("report for tenant {tenant}, due at {due:?}");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), LockError> {
    let locks = LockManager::from_env().await?;
    locks.install()?;

    // In a service, this loop is a task of its own, which `locks.shutdown(..)` ends.
    let (mut jobs, mut followed) = (Jobs::new(), None);
    while locks.sleep(Duration::from_secs(1)).await.is_ok() {
        match read_table() {
            Ok(table) if followed.as_ref() == Some(&table) => {}
            Ok(table) => {
                // After an error, the next round tries again.
                let outcome = follow(&locks, &mut jobs, &table).await;
                followed = outcome.is_ok().then_some(table);
            }
            Err(error) => eprintln!("the table can't be read: {error}"),
        }
    }
    Ok(())
}

async fn follow(locks: &LockManager, jobs: &mut Jobs, table: &Table) -> Result<(), LockError> {
    let outdated = jobs.extract_if(|tenant, (period, _)| table.get(tenant) != Some(period));
    for (tenant, (_, task)) in outdated {
        // A task that hasn't begun has no job to stop yet.
        while !locks.stop_job(key!("report:<tenant>")?).await && !task.is_finished() {
            tokio::task::yield_now().await;
        }
    }

    for (&tenant, &period) in table {
        let start = || (period, tokio::spawn(report(tenant, period)));
        jobs.entry(tenant).or_insert_with(start);
    }

    // A job without a replica would become overdue. Its tenant may have left before our start.
    for job in locks.jobs("report:").await? {
        let tenant = job.key.trim_start_matches("report:").parse();
        if tenant.is_ok_and(|tenant| !table.contains_key(&tenant)) {
            locks.forget(job.key).await?;
        }
    }
    Ok(())
}

/// Stands for a query of your database.
fn read_table() -> Result<Table, Box<dyn Error>> {
    let mut table = Table::new();
    for line in std::fs::read_to_string("tenants.txt")?.lines() {
        let (tenant, seconds) = line.split_once(' ').ok_or("a line needs two numbers")?;
        table.insert(tenant.parse()?, Duration::from_secs(seconds.parse()?));
    }
    Ok(table)
}
