//! Saves a result that the release of its call couldn't save.

use std::slice;
use std::sync::{Mutex, PoisonError};

use crate::request::Acquisition;
use crate::store::{Lock, Renewed, Save, Store, StoreError};

/// Why a result isn't saved if somebody else may have done the work meanwhile.
pub(crate) const LOCK_WAS_LOST: &str = "the lock was lost before; the next call runs the function again";

/// The record that says only that the work is done. It is short and plain ASCII, so a store may accept it in place of a result.
pub(crate) const TOMBSTONE: &str = r#"{"error":"the store refused to save it","format":2}"#;

/// The result may be saved or not.
pub(super) struct SaveFailed {
    pub(super) error: StoreError,
    /// Whether the error is permanent, while renewals get an answer. So this is no outage, and waiting won't end it.
    pub(super) is_refusal: bool,
}

/// Saves the result of a call under its lock, which stays. Returns whether that was possible. A `late` result may be saved also if the lock
/// has ended.
///
/// # Errors
///
/// The locks of the call are renewed then, so that nobody else does the work meanwhile.
pub(super) async fn save(store: &dyn Store, acquisition: &Acquisition, late: bool) -> Result<bool, SaveFailed> {
    match save_as(store, acquisition, |save| Save { late, ..save }).await {
        Ok(is_saved) => Ok(is_saved),
        Err(error) => {
            let timeout = acquisition.request.terms.command_timeout;
            let renewed = renew(store, &acquisition.saving(None).locks(timeout)).await;
            Err(SaveFailed { is_refusal: !error.is_transient() && renewed.is_ok(), error })
        }
    }
}

/// Tries once to save a [`TOMBSTONE`] in place of a result that the store refuses, and reports what later calls get.
pub(super) async fn give_up(store: &dyn Store, acquisition: &Acquisition, refusal: &StoreError) {
    let consequence = match save_as(store, acquisition, |save| Save { result: TOMBSTONE, late: true, ..save }).await {
        Ok(true) => "further calls get an error",
        Ok(false) | Err(_) => "the next call runs the function again",
    };
    acquisition.reporter().saving_refused(refusal, consequence);
}

async fn save_as(
    store: &dyn Store,
    acquisition: &Acquisition,
    change: impl Fn(Save<'_>) -> Save<'_>,
) -> Result<bool, StoreError> {
    let locks = acquisition.locks(acquisition.request.terms.command_timeout);
    let lock = locks.iter().find_map(|lock| Some(Lock { save: Some(change(lock.save?)), ..*lock }));
    let Some(lock) = lock else { return Ok(true) };
    Ok(renew(store, slice::from_ref(&lock)).await? == Renewed::Extended)
}

/// Returns the last answer.
async fn renew(store: &dyn Store, locks: &[Lock<'_>]) -> Result<Renewed, StoreError> {
    let last = Mutex::new(Err(StoreError::unanswered("the store left out an answer")));
    store.renew(locks, &|_, answer| *last.lock().unwrap_or_else(PoisonError::into_inner) = answer).await;
    last.into_inner().unwrap_or_else(PoisonError::into_inner)
}
