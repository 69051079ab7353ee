//! The marks of attempts that have failed or crashed, and what an operator does about them.

#![allow(
    clippy::used_underscore_binding,
    reason = "the first releases with marks don't have `skip`"
)]

use std::fmt;
use std::future::pending;
use std::pin::Pin;

use distlock::{LockError, LockManager, distributed_lock};
use tokio::sync::oneshot;

use super::signed;

/// The refund that timed out, and is in doubt.
pub(super) const IN_DOUBT: u32 = 1;
/// The refund that timed out, and for which an operator has saved a result.
pub(super) const RESOLVED: u32 = 2;
/// The refund that certainly had no effect.
pub(super) const DECLINED: u32 = 3;

/// The charge that reached the provider before the crash.
pub(super) const ARRIVED: u32 = 1;
/// The charge that didn't reach the provider before the crash.
pub(crate) const LOST: u32 = 2;
/// The charge that timed out, and for which a lookup has found nothing.
pub(super) const CHECKED: u32 = 3;

#[derive(Debug)]
pub(crate) enum Error {
    Lock(LockError),
    Timeout,
    Declined,
}

pub(super) async fn write(locks: &LockManager) {
    refund(IN_DOUBT, Err(Error::Timeout)).await.unwrap_err();
    refund(RESOLVED, Err(Error::Timeout)).await.unwrap_err();
    refund(DECLINED, Err(Error::Declined)).await.unwrap_err();

    let key = format!("refund:{RESOLVED}");
    assert!(locks.resolve(key, &signed("resolved")).await.unwrap());
}

#[cfg(not(before = "checks"))]
pub(super) async fn write_checked(locks: &LockManager) {
    let timeout = async { Err(Error::Timeout) };
    charge(CHECKED, 500, Box::pin(timeout)).await.unwrap_err();

    let doubt = locks.doubt(format!("charge:{CHECKED}")).await.unwrap();
    let doubt = doubt.unwrap();
    while let distlock::Recovery::TooEarly { retry_after } =
        locks.recover(&doubt, look_up(CHECKED)).await.unwrap()
    {
        tokio::time::sleep(retry_after).await;
    }
}

/// Starts two charges that never finish. They crash when the process is killed.
#[allow(dead_code, reason = "only the writer can crash")]
pub(crate) async fn start_charges(locks: &LockManager) {
    for id in [ARRIVED, LOST] {
        let (started, has_started) = oneshot::channel();
        let hang = async move {
            started.send(()).unwrap();
            pending().await
        };
        tokio::spawn(locks.scope(charge(id, 500, Box::pin(hang))));
        has_started.await.unwrap();
    }
}

#[distributed_lock(key = "refund:<id>", idempotent = "24h", wait = "10m", at_most_once, definite = Error::Declined)]
pub(super) async fn refund(id: u32, _outcome: Result<(), Error>) -> Result<String, Error> {
    _outcome?;
    Ok(signed("refunded"))
}

#[distributed_lock(
    key = "charge:<id>", idempotent = "24h", wait = "10m", fingerprint = cents,
    recover = look_up(id), settle = "1s"
)]
pub(crate) async fn charge(
    id: u32,
    cents: u32,
    _request: Pin<Box<dyn Future<Output = Result<(), Error>> + Send>>,
) -> Result<String, Error> {
    _request.await?;
    Ok(signed("charged"))
}

#[allow(clippy::unused_async, reason = "`recover` takes a future")]
async fn look_up(id: u32) -> Result<Option<String>, Error> {
    Ok((id == ARRIVED).then(|| signed("found")))
}

impl From<LockError> for Error {
    fn from(error: LockError) -> Error {
        Error::Lock(error)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Lock(error) => error.fmt(formatter),
            Error::Timeout => formatter.write_str("timeout"),
            Error::Declined => formatter.write_str("declined"),
        }
    }
}
