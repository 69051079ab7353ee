//! Provides the test helpers: processes that can be killed, and a customer that sends requests. The
//! servers come from `tests/harness`.

mod process;
mod world;
mod customer;
mod gate;
mod gateway;

pub(crate) use customer::{Customer, Reply};
pub(crate) use gate::Gate;
pub(crate) use gateway::{Gateway, Own, SlowList};
pub(crate) use process::Process;
pub(crate) use world::{Kind, World, is_asked_for};

use std::time::{Duration, Instant};

/// The timeout for anything that should happen soon. Its only purpose is to turn a hang into a
/// failure.
pub(crate) const SOON: Duration = Duration::from_secs(120);

/// Polls until `check` returns a value. Panics with `what` after [`SOON`].
pub(crate) async fn eventually<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let begin = Instant::now();
    loop {
        if let Some(found) = check().await {
            return found;
        }
        assert!(
            begin.elapsed() < SOON,
            "after {SOON:?}, still waiting for: {what}"
        );
        // This sleep is only the polling interval. No test depends on its length.
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
