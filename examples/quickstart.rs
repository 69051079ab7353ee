//! Three processes try to pay the same three orders. One is killed after it charges the card but
//! before it saves the receipt. Another process finds that charge instead of repeating it, so each
//! order is charged only once.
//!
//! Run it with `cargo run --example quickstart`. Locks and results are stored in a temporary
//! directory, unless you set `DISTLOCK_URL` to use another store.
//!
//! The demo's provider has a search but no idempotency keys, which is the case that needs `#[once]`
//! with `recover`. Most providers do have keys, so start a real payment from
//! `docs/recipes/payments.md`.

use std::error::Error;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, id as process};
use std::time::{Duration, UNIX_EPOCH};

use distlock::LockManager;

type AnyError = Box<dyn Error + Send + Sync>;

/// A stand-in for a payment provider without idempotency keys: a file with one line per charge.
const CHARGES: &str = "charges.txt";

/// `main` kills the worker that prints this message.
const HANGS: &str = "hangs before the receipt is saved";

// `#[once]` locks the order, runs the function and saves the receipt, which later calls receive
// for 30 days instead of charging again. If the holder crashes, the lock expires after three
// seconds, and the next call runs `find_charge` to check whether the card was charged. The short
// `ttl` keeps the demo quick. In a service, use at least 10 s.
#[distlock::once(
    key = "order:<id>",
    idempotent = "30d",
    ttl = "3s",
    recover = find_charge(id),
    settle = "2m"
)]
async fn pay(id: u64) -> Result<String, AnyError> {
    let number = fs::read_to_string(CHARGES)?.lines().count() + 1;
    let receipt = format!("receipt {number} for order {id}");
    File::options()
        .append(true)
        .open(CHARGES)?
        .write_all(format!("{receipt}\n").as_bytes())?;
    println!("{} locks order {id} and charges the card", process());

    // The first process to get here hangs, so that `main` can kill it before the receipt is saved.
    if File::create_new("hung").is_ok() {
        println!("{} {HANGS}", process());
        std::future::pending::<()>().await;
    }

    Ok(receipt)
}

/// Asks the payment provider whether an interrupted call charged the card.
#[allow(
    clippy::unused_async,
    reason = "a real provider would be queried over the network"
)]
async fn find_charge(id: u64) -> Result<Option<String>, AnyError> {
    println!(
        "{} sees that order {id} was interrupted and checks with the payment provider",
        process()
    );
    let receipt = fs::read_to_string(CHARGES)?
        .lines()
        .find(|line| line.ends_with(&format!(" {id}")))
        .map(str::to_owned);

    if receipt.is_some() {
        println!("{} finds the charge, so it doesn't charge again", process());
    }
    Ok(receipt)
}

#[tokio::main]
async fn worker(url: &str, first_order: u64) -> Result<(), AnyError> {
    let locks = LockManager::connect(url).await?;
    locks.install()?; // makes this the lock manager for all annotated functions in the process

    for id in first_order..first_order + 3 {
        println!("{} gets {}", process(), pay(id).await?);
    }

    locks.shutdown(Duration::from_secs(1)).await;
    Ok(())
}

fn main() -> Result<(), AnyError> {
    if let [_, url, first_order] = &std::env::args().collect::<Vec<_>>()[..] {
        return worker(url, first_order.parse()?);
    }

    let folder = tempfile::tempdir()?;
    File::create(folder.path().join(CHARGES))?;
    let url = std::env::var("DISTLOCK_URL")
        .unwrap_or_else(|_| format!("file://{}/locks", folder.path().display()));

    // Use new order IDs for each run, because the store may still hold receipts from earlier runs.
    let first_order = (UNIX_EPOCH.elapsed()?.as_millis() % 100_000_000).to_string();

    println!("Three processes try to pay the same three orders. No order may be charged twice.");
    println!("The payment provider has no idempotency keys, so it can't detect a repeat.");
    println!("distlock lets one process charge each order, and saves the receipt for the others.");
    println!("To simulate a crash, this demo kills the first process that makes a charge.\n");

    let (output, input) = std::io::pipe()?;
    let mut workers = Vec::new();
    for _ in 0..3 {
        let mut worker = Command::new(std::env::current_exe()?);
        workers.push(
            worker
                .args([&url, &first_order])
                .current_dir(&folder)
                .stdout(input.try_clone()?)
                .spawn()?,
        );
    }

    // The loop below ends when all write ends of the pipe are closed, including this one.
    drop(input);

    let mut receipts = Vec::new();
    for line in BufReader::new(output).lines() {
        let line = line?;
        println!("process {line}");
        receipts.extend(
            line.split_once(" gets ")
                .map(|(_, receipt)| receipt.to_owned()),
        );

        for worker in workers
            .iter_mut()
            .filter(|worker| line == format!("{} {HANGS}", worker.id()))
        {
            worker.kill()?;
            println!(
                "process {} is killed; the others wait about 3 seconds for its lock to expire\n",
                worker.id()
            );
        }
    }

    workers
        .iter_mut()
        .try_for_each(|worker| worker.wait().map(drop))?;

    let charges = fs::read_to_string(folder.path().join(CHARGES))?;
    println!(
        "\nResult: {} charges for 3 orders.",
        charges.lines().count()
    );
    assert_eq!(
        charges.lines().count(),
        3,
        "an order was charged twice, or not at all"
    );

    for charge in charges.lines() {
        let copies = receipts.iter().filter(|receipt| *receipt == charge).count();
        assert_eq!(copies, 2, "both survivors should have received {charge}");
    }

    println!("Each order was charged once, and both surviving processes got the same receipts.");
    Ok(())
}
