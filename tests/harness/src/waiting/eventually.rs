//! Helpers that wait for a condition instead of sleeping for a fixed time.

use std::future::Future;
use std::time::{Duration, Instant};

/// A generous timeout, whose only purpose is to turn a hang into a failure.
pub const SOON: Duration = Duration::from_secs(60);

/// Polls until `check` returns `true`, and returns how long that took. Panics after [`SOON`], with
/// `what` in the message.
pub async fn eventually<F>(what: &str, check: impl FnMut() -> F) -> Duration
where
    F: Future<Output = bool>,
{
    within(SOON, what, check).await
}

/// Polls until `check` returns `true`, and returns how long that took. Panics after `bound`, with
/// `what` in the message.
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
        // Back off gradually, so that a long wait uses little CPU.
        tokio::time::sleep((begin.elapsed() / 4).min(Duration::from_millis(100))).await;
    }
    begin.elapsed()
}

/// Awaits a future that should complete quickly. Panics after [`SOON`], with `what` in the message.
pub async fn soon<F: Future>(what: &str, future: F) -> F::Output {
    let outcome = tokio::time::timeout(SOON, future).await;
    outcome.unwrap_or_else(|_| panic!("after {SOON:?}, still waiting for: {what}"))
}
