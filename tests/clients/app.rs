//! Defines `App`, the argument that is passed to every test case in `cases/`.

use std::time::Duration;

use distlock::{LockError, LockManager};

#[derive(Clone)]
pub(crate) struct App {
    pub(crate) locks: LockManager,
    /// The URL of the store.
    pub(crate) store: String,
    /// The address of the service that `body::work` calls.
    pub(crate) api: String,
}

impl App {
    /// Leaves `key` in doubt by making an at-most-once call that fails. This gives the test case a
    /// key to recover.
    pub(crate) async fn leave_in_doubt(&self, key: &str) {
        let request = self
            .locks
            .lock(key)
            .idempotent(Duration::from_secs(60))
            .name("work");
        let failure = async { Err::<String, _>(LockError::ShuttingDown) };
        request.at_most_once().run(failure).await.unwrap_err();
    }
}
