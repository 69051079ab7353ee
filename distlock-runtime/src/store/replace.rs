//! The default implementation of [`Store::replace_result`], which uses only the methods that every
//! store with saved results provides.
//!
//! A store saves a result only for the holder of the key's lock, so a replacement takes three
//! steps:
//!
//! 1. Acquire the lock.
//! 2. Read the result and compare it with the expected value.
//! 3. Release the lock, and save the new result in the same request.
//!
//! If the request in step 3 is delayed until we no longer hold the lock, it changes nothing.
//!
//! Saving a key's first result doesn't require the lock. It uses a [late](Save::late) save, which a
//! store accepts only while the key has neither a holder nor a result. Such a save therefore can't
//! happen between the steps above.

use std::slice::from_ref;
use std::time::Duration;

use super::{Acquired, Answer, Boxed, Lock, Released, Renewed, Save, Store, StoreError};
use crate::base::sync::Mutex;

/// How long to store the tombstone that replaces a deleted result. We can't delete the result with
/// `Store::forget`, because a delayed request could delete a newer result.
const TOMBSTONE_KEEP: Duration = Duration::from_secs(1);

const NOT_REPLACED: &str =
    "`Store::release` didn't overwrite the key's existing result with the new result";

/// The arguments of [`Store::replace_result`], other than the lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Replacement<'a> {
    pub(crate) old: Option<&'a str>,
    pub(crate) new: &'a str,
    pub(crate) keep: Duration,
}

impl<'a> Replacement<'a> {
    /// Returns the result to save, or `None` if the old one is to be deleted.
    pub(crate) fn new_result(&self) -> Option<Save<'a>> {
        (!self.keep.is_zero()).then_some(Save {
            result: self.new,
            keep: self.keep,
            late: false,
        })
    }

    /// Returns the value that `Store::replace_result` reports on success, which is the old result.
    pub(crate) fn done(&self) -> Option<String> {
        self.old.map(str::to_owned)
    }
}

/// Returns the error for a replacement that conflicts with another request.
pub(crate) fn key_is_busy() -> StoreError {
    StoreError::transient("another request is changing the saved result")
}

/// Replaces a result while holding its key's lock.
///
/// If a transient failure may have left the lock in the store, this function returns an unsettled
/// error, and the caller must release the lock.
pub(crate) async fn replace_under_lock<S: Store + ?Sized>(
    store: &S,
    lock: Lock<'_>,
    replacement: Replacement<'_>,
) -> Result<Option<String>, StoreError> {
    // The caller may be a wrapper that claims to be standalone. Its inner store can object here if
    // only its own `replace_result` starts an attempt safely.
    if lock.starts_attempt
        && let Err(unsupported) = store.check(&lock)
        && unsupported.option == "store"
    {
        return Err(StoreError::permanent(unsupported.reason));
    }

    let lock = Lock {
        replaces_result: true,
        ..lock
    };
    let save = Save {
        result: replacement.new,
        keep: replacement.keep.max(TOMBSTONE_KEEP),
        late: false,
    };

    // After a transient error, the request may have set the lock, so distlock has to release it.
    let unsettled = StoreError::into_unsettled;

    if replacement.old.is_none() {
        if create(store, lock, save).await.map_err(unsettled)? {
            return Ok(None);
        }
        return store.result(lock).await?.map(Some).ok_or_else(key_is_busy);
    }

    match store.acquire(from_ref(&lock)).await.map_err(unsettled)? {
        Acquired::Refused(refusal) if refusal.unsettled => return Err(unsettled(key_is_busy())),
        Acquired::Refused(_) | Acquired::Done(_) => return Err(key_is_busy()),
        Acquired::Granted(_) => {}
    }

    let found = match store.result(lock).await {
        Ok(found) => found,
        Err(error) if error.is_transient() => return Err(error.into_unsettled()),
        Err(error) => {
            release(store, lock).await.map_err(unsettled)?;
            return Err(error);
        }
    };

    let is_expected = found.as_deref() == replacement.old;
    let save = is_expected.then_some(save);
    let released = match release(store, Lock { save, ..lock }).await {
        Ok(released) => released,
        Err(error) if error.is_transient() => return Err(error.into_unsettled()),
        Err(error) => {
            // The lock stays held if the store fails to save the result, so release it again
            // without the result.
            release(store, lock).await.map_err(unsettled)?;
            return Err(error);
        }
    };

    if !is_expected {
        return Ok(found);
    }

    // If the lock was no longer held, the store didn't save the new result.
    if !released.held {
        return Err(StoreError::unsettled(NOT_REPLACED));
    }

    // Read the result back, because a custom store might report success without overwriting an
    // existing result.
    if replacement.old != Some(replacement.new) && store.result(lock).await? == found {
        return Err(StoreError::permanent(NOT_REPLACED));
    }

    Ok(found)
}

/// Saves a result if the key has neither a holder nor a result. Returns whether the result was
/// saved.
async fn create<S: Store + ?Sized>(
    store: &S,
    lock: Lock<'_>,
    save: Save<'_>,
) -> Result<bool, StoreError> {
    let locks = [Lock {
        save: Some(Save { late: true, ..save }),
        ..lock
    }];
    let renewed = last_answer(&locks, store, S::renew).await?;
    Ok(renewed == Renewed::Extended)
}

async fn release<S: Store + ?Sized>(store: &S, lock: Lock<'_>) -> Result<Released, StoreError> {
    last_answer(&[lock], store, S::release).await
}

/// Sends a renewal or a release, and returns the last outcome that the store passes to its `answer`
/// callback.
pub(crate) async fn last_answer<S: Store + ?Sized, T: Send>(
    locks: &[Lock<'_>],
    store: &S,
    send: impl for<'a> FnOnce(&'a S, &'a [Lock<'a>], Answer<'a, T>) -> Boxed<'a, ()>,
) -> Result<T, StoreError> {
    let last = Mutex::new(Err(StoreError::unanswered(
        "the store didn't return a response for this lock",
    )));
    send(store, locks, &|_, answer| *last.lock() = answer).await;
    last.into_inner()
}
