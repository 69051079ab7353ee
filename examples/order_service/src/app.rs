//! The state that all handlers share.

use std::time::Duration;

use distlock::{LockError, LockManager};

use crate::Failure;
use crate::config::{Protection, ServeConfig};
use crate::error::Error;
use crate::provider;
use crate::store::Store;

/// An instance of the service.
pub struct App {
    /// The settings.
    pub config: ServeConfig,
    /// The database.
    pub store: Store,
    /// The lock manager.
    pub locks: LockManager,
    /// The payment provider.
    pub provider: provider::Client,
}

impl App {
    /// Connects to the database and to the lock store.
    ///
    /// # Errors
    ///
    /// Fails if the database or the lock store is unreachable.
    pub async fn connect(config: ServeConfig) -> Result<App, Failure> {
        warn_of_gaps(&config);

        let locks = locks(&config).await?;
        let store = Store::open(&config.database).await?;
        let provider = provider::Client::new(&config.provider, config.provider_timeout)?;

        Ok(App {
            config,
            store,
            locks,
            provider,
        })
    }

    /// Returns how long a request may hold its locks. After `recover` runs, distlock leaves half of
    /// this time for the function, which is enough to make a charge and wait for the database. A
    /// request that takes longer is stuck, and must not block others.
    pub(crate) fn max_hold(&self) -> Duration {
        let longest = self
            .config
            .provider_timeout
            .saturating_add(self.store.patience())
            .saturating_mul(2);

        // distlock rejects a `max_hold` that is shorter than `ttl`.
        longest.max(self.config.ttl)
    }

    /// Returns how long a request may take, including its wait for the lock.
    pub(crate) fn longest_request(&self) -> Duration {
        self.config
            .wait
            .saturating_add(self.max_hold())
            .saturating_add(self.store.patience())
    }

    /// Cancels a request that times out, for example because the database hangs.
    pub(crate) async fn in_time<T>(
        &self,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        tokio::time::timeout(self.longest_request(), request)
            .await
            .unwrap_or(Err(Error::TimedOut))
    }
}

/// Validates the lock options at startup, so that mistakes are caught before the first request.
///
/// # Errors
///
/// Returns [`LockError::InvalidOption`] if `ttl` or `wait` is invalid.
pub async fn check_lock_options(config: &ServeConfig) -> Result<(), LockError> {
    LockManager::in_memory()
        .lock("check")
        .ttl(config.ttl)
        .wait(config.wait)
        .run(async { Ok(()) })
        .await
}

async fn locks(config: &ServeConfig) -> Result<LockManager, Failure> {
    let url = match &config.locks {
        Some(url) => url.clone(),
        None => format!(
            "file://{}",
            std::path::absolute("orders.db.locks")?.display()
        ),
    };

    let mut builder = LockManager::builder().url(url).ttl(config.ttl);
    if let Some(owner) = &config.owner {
        builder = builder.owner(owner);
    }

    Ok(builder.migrate(true).build().await?)
}

fn warn_of_gaps(config: &ServeConfig) {
    if config.protection != Protection::All {
        tracing::warn!(
            protection = ?config.protection,
            "`--protection` is not `all`, so orders may be charged twice"
        );
    }

    if config.settle_after() < config.longest_charge() {
        let needed = config.longest_charge();
        tracing::warn!(
            ?needed,
            "`--settle-after` is too short, so a delayed charge may be missed and repeated; \
             use at least twice `--provider-timeout`"
        );
    }
}
