//! Runs two instances (replicas) of the service in one folder, along with their store and their
//! load balancer.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use harness::eventually::eventually;
use harness::program::Program;
use harness::server::free_port;
use tempfile::TempDir;

use crate::balancer::Balancer;
use crate::is_full;
use crate::replica;
use crate::store::Store;
use crate::traffic::client;

pub(crate) struct Deployment {
    pub(crate) replicas: [Program; 2],
    pub(crate) addresses: [String; 2],
    pub(crate) balancer: Arc<Balancer>,
    pub(crate) store: Store,
    folder: TempDir,
}

impl Deployment {
    /// Starts both replicas, and waits until they have created the store's tables. Without the
    /// wait, an early webhook request could time out on a slow machine while the tables are being
    /// created. The wait is skipped if `REPLICAS_FULL` is set, because that mode assumes an idle
    /// machine.
    pub(crate) async fn start(store: Store) -> Deployment {
        let deployment = Deployment::start_replicas(store).await;
        if !is_full() {
            for address in &deployment.addresses {
                until_ok(address, "/health/store").await;
            }
        }
        deployment
    }

    /// Starts both replicas concurrently, and waits until their readiness probes pass.
    pub(crate) async fn start_replicas(store: Store) -> Deployment {
        let folder = tempfile::tempdir().unwrap();
        let addresses = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
        let replicas = tokio::join!(
            launch(folder.path(), &addresses[0], &store),
            launch(folder.path(), &addresses[1], &store),
        );

        Deployment {
            replicas: replicas.into(),
            balancer: Balancer::start(addresses.clone()).await,
            addresses,
            store,
            folder,
        }
    }

    /// Restarts a replica that has exited.
    pub(crate) async fn relaunch(&mut self, index: usize) {
        self.replicas[index] =
            launch(self.folder.path(), &self.addresses[index], &self.store).await;
    }

    pub(crate) fn log(&self) -> String {
        replica::log(self.folder.path())
    }

    /// Returns how many times a replica has become the leader.
    pub(crate) fn elections(&self) -> usize {
        self.log().matches("this replica is now the leader").count()
    }

    /// Waits until the provider has charged an order. The provider responds to the replica a second
    /// later.
    pub(crate) async fn charged(&self, order: u64) {
        eventually("the charge", async || {
            self.charges().contains(&receipt(order))
        })
        .await;
    }

    pub(crate) fn assert_no_double_charge(&self) {
        let mut seen = BTreeSet::new();
        for charge in self.charges().lines() {
            assert!(seen.insert(charge.to_owned()), "charged twice: {charge}");
        }
        println!("{} orders were charged, each once", seen.len());
    }

    /// Asserts that the provider never received the same charge request twice. The provider would
    /// deduplicate the request by its idempotency key, but the service should only rely on that
    /// after a payment was interrupted.
    pub(crate) fn assert_no_resend(&self) {
        assert!(!self.log().contains("received a repeated charge"));
    }

    /// Asserts that each payment has saved its receipt, and that no invoice is in doubt.
    pub(crate) async fn assert_nothing_was_interrupted(&self) {
        let rows = |table| fs::read_dir(self.data().join(table)).unwrap().count();
        assert_eq!(rows("receipts"), rows("attempts"));
        assert_eq!(self.store.doubts().await, []);
        self.assert_no_resend();
    }

    pub(crate) fn invoices(&self) -> String {
        fs::read_to_string(self.data().join("invoices.txt")).unwrap()
    }

    fn charges(&self) -> String {
        // The file doesn't exist until the first charge is made.
        fs::read_to_string(self.data().join("charges.txt")).unwrap_or_default()
    }

    fn data(&self) -> PathBuf {
        self.folder.path().join("target/shop")
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the replicas printed:\n{}", self.log());
        }
    }
}

pub(crate) fn receipt(order: u64) -> String {
    format!("1200 cents for order:{order}\n")
}

async fn launch(folder: &Path, address: &str, store: &Store) -> Program {
    let url = store.url();
    let mut variables = vec![("ADDRESS", address), ("DISTLOCK_URL", &url)];
    if !is_full() {
        // Use a long timeout, so that a slow machine isn't mistaken for a store outage.
        variables.push(("DISTLOCK_TIMEOUT", "60"));
    }
    let replica = replica::spawn(folder, &variables).await;

    until_ok(address, "/health").await;
    replica
}

async fn until_ok(address: &str, path: &str) {
    eventually(path, async || {
        let response = client().get(format!("http://{address}{path}")).send().await;
        response.is_ok_and(|response| response.status() == 200)
    })
    .await;
}
