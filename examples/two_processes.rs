//! Four processes share a Redis server and try to export the same five orders. Each order is
//! exported once. The example then kills a process that is holding a lock, and another process
//! acquires the lock when the lease expires, ten seconds later.
//!
//! A pause or a failover could still repeat an export. If a repeat would do harm, see
//! `docs/start/protect-your-data.md`.
//!
//! Run it with `cargo run --example two_processes`. It connects to `REDIS_URL`, which defaults to
//! `redis://127.0.0.1`.

use std::fs::{self, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use distlock::{LockError, LockManager, distributed_lock};

const ORDERS: std::ops::Range<u32> = 1..6;
const LEASE: Duration = Duration::from_secs(10);

type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

// The lock keeps other processes from exporting the order between the check and the export.
#[distributed_lock(key = "example:order:<order>", ttl = LEASE, wait = "30s")]
async fn export(ledger: &Path, order: u32) -> Outcome<bool> {
    let file = ledger.join(order.to_string());
    if file.exists() {
        return Ok(false);
    }

    // Simulate a slow export. Without the lock, other processes would pass the check above during
    // this delay.
    tokio::time::sleep(Duration::from_millis(50)).await;
    writeln!(
        OpenOptions::new().create(true).append(true).open(file)?,
        "exported by {}",
        std::process::id()
    )?;
    Ok(true)
}

#[distributed_lock(key = "example:order:<order>", ttl = LEASE)]
async fn hold(order: u32) -> Result<(), LockError> {
    println!("holding");
    std::future::pending().await
}

#[tokio::main]
async fn main() -> Outcome<()> {
    let url = std::env::var("REDIS_URL").unwrap_or_else(|_| "redis://127.0.0.1".to_owned());
    LockManager::connect(&url).await?.install()?;

    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments
        .iter()
        .map(String::as_str)
        .collect::<Vec<_>>()
        .as_slice()
    {
        [] => parent().await,
        ["export", ledger] => export_all(Path::new(ledger)).await,
        ["hold"] => Ok(hold(99).await?),
        other => Err(format!("unexpected arguments {other:?}; this example takes none").into()),
    }
}

async fn parent() -> Outcome<()> {
    let ledger = Ledger::new()?;
    println!(
        "four processes try to export the same {} orders:",
        ORDERS.len()
    );

    let ledger_path = ledger.0.to_string_lossy().into_owned();
    let mut children = Vec::new();
    for _ in 0..4 {
        children.push(start(&["export", &ledger_path])?);
    }
    for mut child in children {
        if !child.wait()?.success() {
            return Err("a worker process failed".into());
        }
    }

    for order in ORDERS {
        let exports = fs::read_to_string(ledger.0.join(order.to_string()))?
            .lines()
            .count();
        println!("  order {order}: {exports} export");
        assert_eq!(exports, 1, "order {order} was exported {exports} times");
    }

    survive_a_crash(&ledger.0).await
}

async fn survive_a_crash(ledger: &Path) -> Outcome<()> {
    let mut holder = start(&["hold"])?;
    let mut line = String::new();
    BufReader::new(holder.stdout.take().ok_or("failed to capture stdout")?).read_line(&mut line)?;

    println!(
        "killing process {}, which holds the lock on order 99 with a {LEASE:?} lease",
        holder.id()
    );
    holder.kill()?;
    holder.wait()?;

    let begin = Instant::now();
    export(ledger, 99).await?;
    println!(
        "the lease expired, and the main process acquired the lock after {:.1}s",
        begin.elapsed().as_secs_f64()
    );
    Ok(())
}

async fn export_all(ledger: &Path) -> Outcome<()> {
    for order in ORDERS {
        let exported = export(ledger, order).await?;
        println!(
            "  process {}: order {order} {}",
            std::process::id(),
            if exported {
                "exported successfully"
            } else {
                "was already exported"
            }
        );
    }
    Ok(())
}

fn start(arguments: &[&str]) -> io::Result<Child> {
    let output = if arguments == ["hold"] {
        Stdio::piped()
    } else {
        Stdio::inherit()
    };
    Command::new(std::env::current_exe()?)
        .args(arguments)
        .stdout(output)
        .spawn()
}

/// A directory with one file per exported order.
struct Ledger(PathBuf);

impl Ledger {
    fn new() -> io::Result<Ledger> {
        let folder = std::env::temp_dir().join(format!("distlock-example-{}", std::process::id()));
        fs::create_dir_all(&folder)?;
        Ok(Ledger(folder))
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("failed to remove {}: {error}", self.0.display());
        }
    }
}
