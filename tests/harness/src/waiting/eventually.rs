//! Waiting for events instead of for time.

use std::future::Future;
use std::time::{Duration, Instant};

/// A timeout that only turns a hang into a failure.
pub const SOON: Duration = Duration::from_secs(60);

/// Polls until `check` says yes, and returns how long that took. Fails with `what` after [`SOON`].
pub async fn eventually<F>(what: &str, check: impl FnMut() -> F) -> Duration
where
    F: Future<Output = bool>,
{
    within(SOON, what, check).await
}

/// Polls until `check` says yes, and returns how long that took. Fails with `what` after `bound`.
pub async fn within<F>(bound: Duration, what: &str, mut check: impl FnMut() -> F) -> Duration
where
    F: Future<Output = bool>,
{
    let begin = Instant::now();
    while !check().await {
        assert!(
            begin.elapsed() < bound,
            "after {bound:?}, still waiting for: {what}"
        );
        // The pause grows, so that a long wait costs little CPU.
        tokio::time::sleep((begin.elapsed() / 4).min(Duration::from_millis(100))).await;
    }
    begin.elapsed()
}

/// Awaits a future that should end soon. Fails with `what` after [`SOON`].
pub async fn soon<F: Future>(what: &str, future: F) -> F::Output {
    let outcome = tokio::time::timeout(SOON, future).await;
    outcome.unwrap_or_else(|_| panic!("after {SOON:?}, still waiting for: {what}"))
}
