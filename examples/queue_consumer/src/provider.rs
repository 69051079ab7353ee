//! A stand-in for your mail provider's client.

use std::time::Duration;

use super::HandlerError;

/// Give a real request a timeout below the shutdown's grace period, so that a deployment never
/// interrupts it. Return `Unavailable` if you can't connect.
pub(super) async fn send(user: u64, subject: &str) -> Result<(), HandlerError> {
    tokio::time::sleep(Duration::from_millis(100)).await;
    tracing::info!(user, subject, "the email is sent");
    Ok(())
}
