//! The parts that suspending and resuming a lock have in common.
//!
//! Both replace the lock's token with `Store::transfer`. A call that resumes a lock takes the same
//! steps as any call without `wait`, except that it sends [`resume`] in place of `Store::acquire`.
//!
//! A ticket works only once, because resuming removes the ticket's token from the store. The only
//! request that stores this token is the suspension, which needs the guard's old token to hold the
//! lock. An extension needs the ticket's token itself to hold the lock, so it can't bring it back.

use crate::LockError;
use crate::call::engine::Engine;
use crate::store::{Acquired, Cause, Grant, Lock, Store, StoreError};
use crate::types::error::invalid;
use crate::types::options::{Origin, Settings};

/// The minimum number of retries after a transient error. A caller that gives up has to release
/// the lock, so a single lost reply would otherwise cost somebody their reservation.
pub(crate) const MIN_RETRIES: u32 = 2;

/// Checks that a lock with this many `keys` and these settings can be suspended or resumed.
pub(crate) fn check(
    method: &'static str,
    keys: usize,
    settings: &Settings,
) -> Result<(), LockError> {
    let reason = if keys > 1 {
        "a ticket is for one key; lock and suspend each key separately"
    } else if settings.mode.is_shared() {
        "tickets work only for exclusive locks; remove `permits` or `mode`"
    } else if settings.min_hold.is_some() {
        "tickets can't be combined with `min_hold`"
    } else if settings.idempotent.is_some() {
        "tickets can't be combined with `idempotent`; call an idempotent function inside `run`"
    } else if settings.origin != Origin::Application {
        "a ticket works only once, so a leader can't use it"
    } else {
        return Ok(());
    };
    Err(invalid(method, reason))
}

/// Checks how long a lock is to stay suspended.
#[cfg(feature = "idempotent")]
pub(crate) fn check_duration(
    method: &'static str,
    duration: std::time::Duration,
) -> Result<(), LockError> {
    use crate::types::options::Options;

    if (Options::MIN_TTL..=Options::MAX_TTL).contains(&duration) {
        return Ok(());
    }
    let reason = format!("the duration must be between 100ms and 24h, but it is {duration:?}");
    Err(invalid(method, reason))
}

/// Returns the error for a store that doesn't implement `Store::transfer`.
pub(crate) fn unsupported(method: &'static str, engine: &Engine) -> LockError {
    let reason = format!(
        "this store ({:?}) can't pass a lock to another process; use Redis with Lua scripts (but \
         not Redlock), PostgreSQL, MySQL or files, or implement `Store::transfer` in your own store",
        engine.store
    );
    invalid(method, reason)
}

/// Transfers the only lock in `locks` from the token `from`. Returns whether that token held it.
pub(crate) async fn send(
    store: &dyn Store,
    from: &str,
    locks: &[Lock<'_>],
) -> Result<bool, StoreError> {
    let [lock] = locks else { return Ok(false) };
    match store.transfer(from, *lock).await {
        Err(error) if error.is(Cause::NotImplemented) => Err(error.because(Cause::NoTransfers)),
        answer => answer,
    }
}

/// Takes over the lock that the token `suspended` holds, with a new fencing token if the caller
/// needs one. Fails with `Cause::NotSuspended` if there is no such lock.
pub(super) async fn resume(
    store: &dyn Store,
    suspended: &str,
    locks: &[Lock<'_>],
) -> Result<Acquired, StoreError> {
    let not_suspended = || {
        StoreError::permanent("no suspended lock matches the ticket").because(Cause::NotSuspended)
    };
    if !send(store, suspended, locks).await? {
        return Err(not_suspended());
    }

    let mut grant = Grant::default();
    if let Some(lock) = locks.iter().find(|lock| lock.fenced) {
        // The lock is already ours, so it must be released if this request fails.
        let issued = store.fencing_token(*lock).await;
        let issued = issued.map_err(StoreError::after_unanswered)?;
        grant.fencing_token = Some(issued.ok_or_else(not_suspended)?);
    }
    Ok(Acquired::Granted(grant))
}
