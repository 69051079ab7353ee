//! The harness's own runtime.
//!
//! A test may block, shut down or starve its own runtime. Proxies, monitors and other tasks that
//! must keep running therefore use this separate runtime, which lives as long as the test process.

use std::future::Future;
use std::sync::LazyLock;

use tokio::runtime::{Builder, Runtime};

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name("harness")
        .enable_all()
        .build()
        .unwrap()
});

/// Returns the harness's runtime.
pub fn runtime() -> &'static Runtime {
    &RUNTIME
}

/// Runs a future on the harness's runtime, waits for it, and propagates its panic.
pub async fn on_runtime<F>(future: F) -> F::Output
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    match RUNTIME.spawn(future).await {
        Ok(output) => output,
        Err(why) => std::panic::resume_unwind(why.into_panic()),
    }
}
