//! Three processes pay the same three orders, and the first one that gets a lock is killed. Each order is charged once.
//!
//! `cargo run --example quickstart` keeps locks and results in a temporary folder. `DISTLOCK_URL` names another store: start it a second
//! time there, and it charges nothing.

use std::error::Error;
use std::io::{BufRead, BufReader};
use std::process::{Command, id as process};
use std::time::Duration;

use distlock::{LockError, LockManager, distributed_lock};

// One lock and one result for each order. If its holder dies, the lock is free after three seconds.
#[distributed_lock(key = "order:<id>", ttl = "3s", wait = "60s", idempotent = "24h", on_drop = finish)]
async fn pay(id: u64, marker: String) -> Result<String, LockError> {
    // The first process to get here hangs before it charges.
    if std::fs::File::create_new(marker).is_ok() {
        println!("{} holds the lock of order {id}, and hangs", process());
        std::future::pending::<()>().await;
    }
    println!("{} charges order {id}", process());
    Ok(format!("receipt {}-{id}", process()))
}

#[tokio::main]
async fn worker(url: &str, marker: &str) -> Result<(), LockError> {
    let locks = LockManager::connect(url).await?;
    locks.install()?; // all annotated functions of this process use it from now on
    for id in 1..=3 {
        let receipt = pay(id, marker.to_owned()).await?;
        println!("{} has {receipt} for order {id}", process());
    }
    locks.shutdown(Duration::from_secs(1)).await;
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    if let [_, url, marker] = &std::env::args().collect::<Vec<_>>()[..] {
        return Ok(worker(url, marker)?);
    }
    let folder = tempfile::tempdir()?;
    let url = std::env::var("DISTLOCK_URL").unwrap_or_else(|_| format!("file://{}/locks", folder.path().display()));
    let (output, input) = std::io::pipe()?;
    let mut workers = Vec::new();
    for _ in 0..3 {
        let mut worker = Command::new(std::env::current_exe()?);
        workers.push(worker.arg(&url).arg(folder.path().join("hung")).stdout(input.try_clone()?).spawn()?);
    }
    drop(input);
    let (mut charges, mut receipts) = (0, 0);
    for line in BufReader::new(output).lines() {
        let line = line?;
        println!("process {line}");
        charges += usize::from(line.contains("charges"));
        receipts += usize::from(line.contains("receipt"));
        for worker in workers.iter_mut().filter(|worker| line.starts_with(&format!("{} holds", worker.id()))) {
            worker.kill()?;
            println!("process {} is killed, and the others wait for its lease to end", worker.id());
        }
    }
    workers.iter_mut().try_for_each(|worker| worker.wait().map(drop))?;
    println!("3 processes, 3 orders, {charges} charges");
    assert!(charges <= 3 && receipts >= 6, "an order was charged twice, or not at all");
    Ok(())
}
