//! Runs one scheduled job per tenant, and keeps the jobs in sync with a table of tenants.
//!
//! The `tenants.txt` file stands in for the table. Each line contains a tenant ID and the job's
//! period in seconds. Start two replicas, then try adding, changing and removing lines:
//!
//! ```sh
//! printf '1 2\n2 5\n' > tenants.txt
//! DISTLOCK_URL="file://$PWD/locks" cargo run --example tenant_jobs
//! ```

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use distlock::{LockManager, key, scheduled};

type Error = Box<dyn std::error::Error + Send + Sync>;

/// The period of each tenant's job.
type Table = HashMap<u64, Duration>;

#[tokio::main]
async fn main() -> Result<(), Error> {
    let locks = LockManager::builder().env().migrate(true).build().await?;

    // In a real service, spawn this as a separate task. It stops when you call
    // `locks.shutdown(..)`.
    follow_table(&locks).await
}

// A run can repeat or write late. `docs/recipes/jobs.md#a-job-for-each-tenant` explains how to make that safe.
#[scheduled(key = "report:<tenant>", every = period, due = due, ttl = "1m", max_hold = "10m")]
async fn report(tenant: u64, period: Duration) -> Result<(), Error> {
    // The tenant may have been removed since this replica last read the table.
    if database::is_active(tenant)? {
        println!("running the report for tenant {tenant}, due at {due:?}");
    }
    Ok(())
}

async fn follow_table(locks: &LockManager) -> Result<(), Error> {
    let mut running = Table::new();
    let mut known = HashSet::new();
    let mut has_listed = false;

    while locks.sleep(Duration::from_secs(1)).await.is_ok() {
        // Find tenants that were removed while no replica was running. Listing reads every job, so
        // only do it once.
        if !has_listed && let Ok(jobs) = locks.jobs("report:").await {
            let tenants = jobs.iter().map(|job| job.key.trim_start_matches("report:"));
            known.extend(tenants.flat_map(str::parse::<u64>));
            has_listed = true;
        }

        let table = match database::read_table() {
            Ok(table) => table,
            Err(error) => {
                eprintln!("failed to read the tenant table: {error}");
                continue;
            }
        };
        update_jobs(locks, &running, &table).await?;
        running = table;

        let previous = std::mem::replace(&mut known, running.keys().copied().collect());
        for tenant in &previous - &known {
            if let Err(error) = remove(locks, tenant).await {
                eprintln!("failed to remove tenant {tenant} (will retry): {error}");
                known.insert(tenant);
            }
        }
    }
    Ok(())
}

/// Stops and starts this replica's jobs to match the new table.
async fn update_jobs(locks: &LockManager, old: &Table, new: &Table) -> Result<(), Error> {
    for (tenant, period) in old {
        if new.get(tenant) != Some(period) {
            locks.stop_job(key!("report:<tenant>")?).await;
        }
    }

    for (tenant, period) in new {
        if old.get(tenant) != Some(period) {
            locks.spawn_job(report(*tenant, *period));
        }
    }
    Ok(())
}

/// Deletes a removed tenant's data and job. Fails if the job is still running on any replica.
async fn remove(locks: &LockManager, tenant: u64) -> Result<(), Error> {
    let key = key!("report:<tenant>")?;

    // Don't wait for the job's lock, because that would delay updates for all other tenants.
    let lock = locks.lock(key.as_str()).wait(Duration::ZERO);
    lock.run(async { database::delete_if_inactive(tenant) })
        .await?;

    // Remove the job from the store, or it would be reported as overdue.
    locks.remove_job(key).await?;
    Ok(())
}

mod database {
    //! A stand-in for your database.

    use super::{Duration, Error, Table};

    pub(super) fn read_table() -> Result<Table, Error> {
        let mut table = Table::new();
        for line in std::fs::read_to_string("tenants.txt")?.lines() {
            let (tenant, seconds) = line
                .split_once(' ')
                .ok_or("expected a tenant ID and a period in seconds on each line")?;
            table.insert(tenant.parse()?, Duration::from_secs(seconds.parse()?));
        }
        Ok(table)
    }

    pub(super) fn is_active(tenant: u64) -> Result<bool, Error> {
        Ok(read_table()?.contains_key(&tenant))
    }

    pub(super) fn delete_if_inactive(tenant: u64) -> Result<(), Error> {
        if !is_active(tenant)? {
            println!("deleting data for tenant {tenant}");
        }
        Ok(())
    }
}
