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
    let mut jobs = Jobs::new();
    while locks.sleep(Duration::from_secs(1)).await.is_ok() {
        if let Err(error) = follow_table(&locks, &mut jobs).await {
            eprintln!("the jobs may not match the table until the next round: {error}");
        }
    }
    Ok(())
}

async fn follow_table(locks: &LockManager, jobs: &mut Jobs) -> Result<(), Box<dyn Error>> {
    let table = read_table()?;

    for tenant in jobs.keys().copied().collect::<Vec<_>>() {
        let Some((period, task)) = jobs.get(&tenant) else {
            continue;
        };
        if table.get(&tenant) == Some(period) && !task.is_finished() {
            continue;
        }

        // If the task hasn't begun yet, there is no job to stop before the next round.
        let key = key!("report:<tenant>")?;
        if locks.stop_job(key.as_str()).await || task.is_finished() {
            if !table.contains_key(&tenant) {
                locks.forget(key).await?; // otherwise the job would become overdue
            }
            jobs.remove(&tenant);
        }
    }

    for (&tenant, &period) in &table {
        let start = || (period, tokio::spawn(report(tenant, period)));
        jobs.entry(tenant).or_insert_with(start);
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
