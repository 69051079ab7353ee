//! The test environment: a database, a lock store, a provider, and instances of the service.

use std::collections::BTreeMap;

use distlock::LockManager;
use harness::postgres::Database;
use harness::server::Server;
use serde_json::Value;

use super::{Customer, Process, SOON, eventually};

/// Which database and lock store the service uses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A `SQLite` file and in-memory locks. Only one instance can run at a time.
    Local,
    /// A `SQLite` file and file-based locks, which outlive an instance.
    Files,
    /// Postgres and Redis.
    Servers,
}

pub(crate) struct World {
    pub(crate) provider: Process,
    /// The URL of the store.
    locks: String,
    redis: Option<Server>,
    postgres: Option<Database>,
    // The temporary folder. It must be dropped last, because the child processes write to it.
    folder: tempfile::TempDir,
}

impl World {
    pub(crate) async fn new(kind: Kind, provider: &str) -> World {
        let folder = tempfile::Builder::new()
            .prefix("orders-")
            .tempdir()
            .unwrap();
        let (redis, postgres) = match kind {
            Kind::Local | Kind::Files => (None, None),
            Kind::Servers => (Some(Server::start().await), Some(Database::create().await)),
        };
        let provider = Process::start(folder.path(), words("provider", provider)).await;
        let locks = match &redis {
            Some(redis) => redis.url(),
            None if kind == Kind::Files => {
                format!("file://{}", folder.path().join("locks").display())
            }
            None => "memory://".to_owned(),
        };
        World {
            provider,
            locks,
            redis,
            postgres,
            folder,
        }
    }

    /// Starts an instance of the service, and passes it `flags` in addition to the usual arguments.
    pub(crate) async fn serve(&self, flags: &str) -> Customer {
        self.serve_with(&self.provider.url, flags).await
    }

    /// Like `serve`, but uses the payment provider at this address.
    pub(crate) async fn serve_with(&self, provider: &str, flags: &str) -> Customer {
        Customer::of(Process::start(self.folder.path(), self.arguments(provider, flags)).await)
    }

    /// Starts an instance that is expected to exit immediately, and returns its log.
    pub(crate) async fn refuses(&self, flags: &str) -> String {
        Process::refuses(
            self.folder.path(),
            self.arguments(&self.provider.url, flags),
        )
        .await
    }

    fn arguments(&self, provider: &str, flags: &str) -> Vec<String> {
        let mut arguments = words("serve", flags);
        // Default to a `--ttl` and a `--wait` that are long enough for the slowest machine.
        for (flag, length) in [("--ttl", "30s"), ("--wait", "60s")] {
            if !flags.contains(flag) {
                arguments.extend([flag.to_owned(), length.to_owned()]);
            }
        }
        arguments.extend([
            "--database".to_owned(),
            self.database(),
            "--provider".to_owned(),
            provider.to_owned(),
        ]);
        arguments.extend(["--locks".to_owned(), self.locks.clone()]);
        arguments
    }

    /// Starts a second, independent payment provider.
    pub(crate) async fn another_provider(&self, flags: &str) -> Process {
        Process::start(self.folder.path(), words("provider", flags)).await
    }

    pub(crate) fn database(&self) -> String {
        match &self.postgres {
            Some(postgres) => postgres.url(),
            None => format!("sqlite:{}", self.folder.path().join("orders.db").display()),
        }
    }

    pub(crate) fn redis(&self) -> &Server {
        self.redis.as_ref().expect("there is no Redis in this test")
    }

    /// Returns a lock manager for the test itself, with timeouts that are long enough for a slow
    /// machine.
    pub(crate) async fn locks(&self) -> LockManager {
        let builder = LockManager::builder().url(self.redis().url());
        builder
            .connect_timeout(SOON)
            .command_timeout(SOON)
            .build()
            .await
            .unwrap()
    }

    /// Returns how many times the provider has charged an order.
    pub(crate) async fn charges(&self, order: &str) -> usize {
        let url = format!("{}/charges?order={order}", self.provider.url);
        let charges: Vec<Value> = reqwest::get(url).await.unwrap().json().await.unwrap();
        charges.len()
    }

    /// Waits until the provider is processing a charge for this order.
    pub(crate) async fn is_asked_for(&self, order: &str) {
        is_asked_for(&self.provider, order).await;
    }

    /// Returns how many requests for this order the provider is still processing.
    pub(crate) async fn open_requests(&self, order: &str) -> usize {
        under_way(&self.provider)
            .await
            .get(order)
            .copied()
            .unwrap_or_default()
    }

    /// Waits until the provider has no requests in progress, so its list of charges is final.
    pub(crate) async fn is_idle(&self) {
        eventually("the provider is idle", async || {
            under_way(&self.provider).await.is_empty().then_some(())
        })
        .await;
    }
}

/// Waits until `provider` is processing a charge for this order.
pub(crate) async fn is_asked_for(provider: &Process, order: &str) {
    let asked = async || under_way(provider).await.contains_key(order).then_some(());
    eventually("the provider is asked for a charge", asked).await;
}

async fn under_way(provider: &Process) -> BTreeMap<String, usize> {
    reqwest::get(format!("{}/under-way", provider.url))
        .await
        .unwrap()
        .json()
        .await
        .unwrap()
}

fn words(role: &str, flags: &str) -> Vec<String> {
    std::iter::once(role)
        .chain(flags.split_whitespace())
        .map(str::to_owned)
        .collect()
}
