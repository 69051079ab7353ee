//! This program is one replica of a service that is configured like `examples/service`. It makes
//! payments, takes a plain lock, campaigns for leadership and runs a job.
//!
//! The payment provider doesn't support idempotency keys, so only distlock can prevent a double
//! charge.
//!
//! The program's only argument is a folder that all replicas share. Files in that folder stand in
//! for the payment provider's records. The program prints one line for each event, and `history.rs`
//! parses this output. The program uses only distlock's public API, so it also builds with earlier
//! releases.

use std::error::Error;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use distlock::{Lease, LockError, LockManager, distributed_lock, once, scheduled};
use tokio::time::sleep;

/// The interval between new orders. Every replica receives every order.
const ORDER_INTERVAL: Duration = Duration::from_millis(250);

/// Each order is submitted a second time, once this many newer orders have arrived.
const RETRY_AFTER_ORDERS: u128 = 12;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(std::io::stderr)
        .init();
    let provider = PathBuf::from(std::env::args().nth(1).ok_or("the folder is missing")?);

    let builder = LockManager::builder().env().ttl(Duration::from_secs(5));
    let locks = builder.migrate(true).build_lazy()?;
    locks.install()?;

    tokio::select! {
        () = take_orders(provider) => Ok(()),
        () = keep_restocking() => Ok(()),
        ended = locks.spawn_job(report()) => Err(format!("the job has ended: {ended:?}").into()),
        ended = locks.lock("outbox").lead(relay_outbox) => {
            Err(format!("the leader has ended: {ended:?}").into())
        }
    }
}

async fn take_orders(provider: PathBuf) {
    loop {
        let newest = now().as_millis() / ORDER_INTERVAL.as_millis();
        for order in [newest, newest - RETRY_AFTER_ORDERS] {
            let charge = provider.join(order.to_string());
            tokio::spawn(async move {
                match pay_without_key(order, charge).await {
                    Ok(()) => emit("paid", &(order * ORDER_INTERVAL.as_micros()).to_string()),
                    Err(error) if error.is_transient() => {}
                    Err(error) => eprintln!("ERROR a payment has failed for good: {error}"),
                }
            });
        }
        sleep(ORDER_INTERVAL).await;
    }
}

#[once(key = "keyless:<order>", wait = "6s", recover = find_charge(charge.clone()), settle = "2s", idempotent = "24h")]
async fn pay_without_key(order: u128, charge: PathBuf) -> Result<(), LockError> {
    emit("charge", &order.to_string());
    if let Err(error) = std::fs::write(charge, "") {
        eprintln!("can't record a charge: {error}");
        std::process::exit(1);
    }

    sleep(Duration::from_millis(20)).await;
    Ok(())
}

async fn find_charge(charge: PathBuf) -> Result<Option<()>, LockError> {
    sleep(Duration::from_millis(20)).await;
    Ok(charge.exists().then_some(()))
}

async fn keep_restocking() {
    loop {
        // Ignore errors, because distlock logs them and the next iteration tries again.
        let _ = restock().await;
        sleep(Duration::from_millis(100)).await;
    }
}

#[distributed_lock(key = "stock", wait = "2s")]
async fn restock() -> Result<(), LockError> {
    let _section = Section::enter("stock");
    sleep(Duration::from_millis(200)).await;
    Ok(())
}

#[scheduled(key = "report", every = "2s", ttl = "5s")]
async fn report() -> Result<(), LockError> {
    let _section = Section::enter("report");
    sleep(Duration::from_millis(300)).await;
    Ok(())
}

async fn relay_outbox(lease: Lease) {
    let _section = Section::enter("outbox");
    lease.stopping().await;
}

/// A guard that reports when the work under a lock begins and ends, even if the work is cancelled.
struct Section(&'static str);

impl Section {
    fn enter(key: &'static str) -> Section {
        emit("begin", key);
        Section(key)
    }
}

impl Drop for Section {
    fn drop(&mut self) {
        emit("end", self.0);
    }
}

fn emit(event: &str, subject: &str) {
    println!("{} {event} {subject}", now().as_micros());
}

/// Returns the wall-clock time, which is the same in all network namespaces.
fn now() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}
