//! Runs the payment recipes over HTTP, against two third-party fakes of Stripe. Locks are on Redis
//! with the default `ttl` of 30 s, and the tests run in real time. `cargo xtask full stripe`
//! installs the fakes and runs these tests.
//!
//! Each test prints how many times the order was charged, and how long it took to be paid.

mod fake;
mod client;

mod attempts;
mod intents;
mod lookups;
mod top_ups;

use std::time::Duration;

use harness::postgres::Database;
use harness::proxy::Proxy;

use self::fake::Fake;
use crate::replica::{Replica, locks, reset};
use crate::scenario::Call;
use crate::store::Store;

/// The role of a child process that pays an order.
pub(crate) const ROLE: &str = "stripe";

/// Points the Stripe client at `address`, and returns the call that the child process should make.
pub(crate) fn holder(address: &str) -> Call {
    client::connect(address);
    call!(attempts::checkout("tok_visa"))
}

/// The servers that one test uses.
struct Shop {
    fake: Fake,
    /// The proxy through which the test process connects to the fake Stripe server.
    network: Proxy,
    store: Store,
    database: Database,
}

impl Shop {
    /// Starts the servers, connects to them as an instance of the service would, and runs `test`.
    async fn run(fake: impl Future<Output = Fake>, tables: &str, test: impl AsyncFnOnce(&Shop)) {
        let database = Database::create().await;
        database.run(&reset(&[tables])).await;
        let store = Store::redis().await;
        let fake = fake.await;
        let network = fake.proxy().await;

        client::connect(&network.address());
        let _replica = Replica::connect(&store.url("first"), &database.url(), "rival").await;
        let shop = Shop {
            fake,
            network,
            store,
            database,
        };
        locks().scope(test(&shop)).await;
    }
}

/// Prints one line of the results table, and checks the number of charges that the fake reports.
async fn report(case: &str, time_to_paid: Duration, expected: usize) {
    let charges = client::paid("charges").await.unwrap().len();
    let seconds = time_to_paid.as_secs_f64();
    println!("| {case} | {charges} charged | paid after {seconds:.2} s |");
    assert_eq!(charges, expected, "{case}");
}
