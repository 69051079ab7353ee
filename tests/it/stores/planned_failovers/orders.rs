//! Makes `#[once]` calls continuously, and records how often each order was charged.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distlock::{LockError, LockManager, once};
use harness::eventually::within;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::fixture::{LONG, connect};

const WORKERS: usize = 8;

/// How many calls must succeed before the failover, and again after it.
const CALLS: u64 = 300;

/// How long a charge takes, and how long a worker pauses after an error.
const PAUSE: Duration = Duration::from_millis(10);

pub(super) struct Orders {
    url: String,
    ledger: Arc<Ledger>,
    workers: JoinSet<()>,
}

#[derive(Default)]
struct Ledger {
    charges: Mutex<BTreeMap<u64, u32>>,
    next_id: AtomicU64,
    succeeded: AtomicU64,
    failed: AtomicU64,
    is_closed: AtomicBool,
}

#[once(key = "order:<id>", manager = locks, skip(ledger), idempotent = "24h")]
async fn charge(locks: &LockManager, ledger: &Ledger, id: u64) -> Result<u64, LockError> {
    *ledger.charges.lock().unwrap().entry(id).or_default() += 1;
    sleep(PAUSE).await;
    Ok(id)
}

/// How many orders were charged twice, and how many were left in doubt.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Harm {
    pub(super) repeats: usize,
    pub(super) in_doubt: usize,
}

impl Orders {
    /// Starts making calls with distlock's default settings. Returns once [`CALLS`] calls have
    /// succeeded.
    pub(super) async fn start(url: &str) -> Orders {
        Orders::start_with(url, WORKERS).await
    }

    /// Like [`start`](Self::start), with this many concurrent calls.
    pub(super) async fn start_with(url: &str, workers: usize) -> Orders {
        // Connect once first, to create the tables.
        connect(url).await;

        let locks = with_defaults(url);
        let mut orders = Orders {
            url: url.to_owned(),
            ledger: Arc::default(),
            workers: JoinSet::new(),
        };
        for _ in 0..workers {
            let worker = submit_orders(locks.clone(), orders.ledger.clone());
            orders.workers.spawn(worker);
        }

        orders.until_succeeded(CALLS).await;
        orders
    }

    /// Waits until calls succeed again, and then stops making calls. Finally, resubmits each
    /// charged order from a new lock manager, and counts the orders that were charged twice or left
    /// in doubt.
    pub(super) async fn count_harm(self) -> Harm {
        self.until_succeeded(CALLS).await;
        self.ledger.is_closed.store(true, SeqCst);
        self.workers.join_all().await;

        let (locks, ledger) = (with_defaults(&self.url), self.ledger);
        let started = ledger.charges.lock().unwrap().clone();
        let mut in_doubt = 0;
        for id in started.keys() {
            in_doubt += usize::from(is_in_doubt(&locks, &ledger, *id).await);
        }

        let charges = ledger.charges.lock().unwrap();
        let repeats = charges.values().filter(|count| **count > 1).count();
        println!(
            "{} orders charged, {repeats} charged twice, {in_doubt} in doubt, {} calls failed",
            started.len(),
            ledger.failed.load(SeqCst)
        );
        Harm { repeats, in_doubt }
    }

    /// Waits until `count` more calls have succeeded.
    pub(super) async fn until_succeeded(&self, count: u64) {
        let succeeded = || self.ledger.succeeded.load(SeqCst);
        let goal = succeeded() + count;
        within(2 * LONG, "calls to succeed", async || succeeded() >= goal).await;
    }
}

fn with_defaults(url: &str) -> LockManager {
    LockManager::builder().url(url).build_lazy().unwrap()
}

async fn submit_orders(locks: LockManager, ledger: Arc<Ledger>) {
    while !ledger.is_closed.load(SeqCst) {
        let id = ledger.next_id.fetch_add(1, SeqCst);
        if charge(&locks, &ledger, id).await.is_ok() {
            ledger.succeeded.fetch_add(1, SeqCst);
        } else {
            ledger.failed.fetch_add(1, SeqCst);
            sleep(PAUSE).await;
        }
    }
}

/// Resubmits an order until the call either succeeds or reports that the order is in doubt.
async fn is_in_doubt(locks: &LockManager, ledger: &Ledger, id: u64) -> bool {
    let decided = async {
        loop {
            match charge(locks, ledger, id).await {
                Ok(_) => return false,
                Err(LockError::InDoubt { .. }) => return true,
                Err(error) => assert!(error.is_transient() || error.is_busy(), "{error}"),
            }
            sleep(PAUSE).await;
        }
    };
    tokio::time::timeout(2 * LONG, decided).await.unwrap()
}
