//! Prevents a lock manager from acquiring locks until the store has connected.
//!
//! `Store::connect` must succeed on the watchdog's runtime, because that is where the store has to
//! prove that it can renew, save and release.
//!
//! `build` waits for this check. With `build_lazy`, the calls wait for it instead, and share each
//! connection attempt.
//!
//! If the builder's `migrate` option is set, each attempt also creates the tables. Reads and pings
//! then wait for the attempt too, because they would fail without the tables.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::base::erased::boxed;
use crate::base::sync::Mutex;
use crate::base::task;
use crate::store::{Store, StoreError};

/// The outcome of a connection attempt, or `None` while the attempt is in progress.
type Outcome = Option<Result<(), StoreError>>;

pub(crate) struct Preflight {
    store: Arc<dyn Store>,
    /// The watchdog's runtime. This is set only if the `migrate` option is enabled.
    migrator: OnceLock<Handle>,
    has_passed: AtomicBool,
    /// The latest connection attempt.
    attempt: Mutex<Option<watch::Receiver<Outcome>>>,
}

impl Preflight {
    pub(super) fn new(store: Arc<dyn Store>) -> Preflight {
        Preflight {
            store,
            migrator: OnceLock::new(),
            has_passed: AtomicBool::new(false),
            attempt: Mutex::default(),
        }
    }

    /// Makes each connection attempt create the store's tables.
    pub(crate) fn migrate_on(&self, runtime: &Handle) {
        let _ = self.migrator.set(runtime.clone());
    }

    /// Waits until the tables exist, if the `migrate` option is enabled.
    pub(crate) async fn migrated(self: &Arc<Self>) -> Result<(), StoreError> {
        match self.migrator.get() {
            Some(runtime) if !self.has_passed() => boxed(self.run(runtime)).await,
            _ => Ok(()),
        }
    }

    pub(crate) fn has_passed(&self) -> bool {
        self.has_passed.load(Ordering::Acquire)
    }

    /// Records that the store has connected, or needs no connection.
    pub(crate) fn pass(&self) {
        self.has_passed.store(true, Ordering::Release);
    }

    /// Joins the connection attempt in progress, or starts one on `runtime`. The attempt continues
    /// even if the returned future is dropped.
    pub(crate) fn run(
        self: &Arc<Self>,
        runtime: &Handle,
    ) -> impl Future<Output = Result<(), StoreError>> + use<> {
        let mut latest = self.attempt.lock();
        // `has_changed` fails once the sender is dropped, which means that the attempt has finished
        // or panicked.
        latest.take_if(|attempt| attempt.has_changed().is_err());

        let mut attempt = latest
            .get_or_insert_with(|| {
                let (sender, attempt) = watch::channel(None);
                let preflight = self.clone();
                task::spawn_on(runtime, async move {
                    let connected = preflight.prepare_store().await;
                    if connected.is_ok() {
                        preflight.pass();
                    }
                    sender.send_replace(Some(connected));
                });
                attempt
            })
            .clone();

        async move {
            let outcome = attempt.wait_for(Option::is_some).await;
            let outcome = outcome.ok().and_then(|outcome| outcome.clone());
            outcome.unwrap_or_else(|| {
                Err(StoreError::permanent("the store panicked while connecting"))
            })
        }
    }

    async fn prepare_store(&self) -> Result<(), StoreError> {
        // Migrate first, because `connect` would reject tables that the migration can repair.
        if self.migrator.get().is_some() {
            self.store.migrate().await?;
        }
        self.store.connect().await
    }
}
