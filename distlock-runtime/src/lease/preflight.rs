//! Keeps a lock manager from acquiring locks until `Store::connect` has succeeded on the watchdog's
//! runtime. That is where a store proves that it can renew, save and release.
//!
//! `build` waits for that proof. After `build_lazy`, the calls do, and share each attempt.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::base::sync::Mutex;
use crate::base::task;
use crate::store::{Store, StoreError};

/// The outcome of an attempt, or `None` while it is in progress.
type Outcome = Option<Result<(), StoreError>>;

#[derive(Default)]
pub(crate) struct Preflight {
    has_passed: AtomicBool,
    /// The latest attempt.
    attempt: Mutex<Option<watch::Receiver<Outcome>>>,
}

impl Preflight {
    pub(crate) fn has_passed(&self) -> bool {
        self.has_passed.load(Ordering::Acquire)
    }

    /// Records that the store has connected, or needs no connection.
    pub(crate) fn pass(&self) {
        self.has_passed.store(true, Ordering::Release);
    }

    /// Joins the attempt in progress, or starts one on `runtime`. It goes on if the returned future
    /// is dropped.
    pub(crate) fn run(
        self: &Arc<Self>,
        store: &Arc<dyn Store>,
        runtime: &Handle,
    ) -> impl Future<Output = Result<(), StoreError>> + use<> {
        let mut latest = self.attempt.lock();
        // `has_changed` fails once the sender is gone, so after the attempt has ended or panicked.
        latest.take_if(|attempt| attempt.has_changed().is_err());

        let mut attempt = latest
            .get_or_insert_with(|| {
                let (sender, attempt) = watch::channel(None);
                let (preflight, store) = (self.clone(), store.clone());
                task::spawn_on(runtime, async move {
                    let connected = store.connect().await;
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
                Err(StoreError::permanent(
                    "the store panicked while it connected",
                ))
            })
        }
    }
}
