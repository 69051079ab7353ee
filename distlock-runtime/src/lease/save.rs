//! Saves a result that the release of its call couldn't save.

use crate::request::Acquisition;
use crate::store::{Lock, Renewed, Save, Store, StoreError};
use crate::sync::Mutex;

/// The record that says only that the work is done. It is short and plain ASCII, so a store may
/// accept it in place of a result.
pub(crate) const TOMBSTONE: &str = r#"{"error":"the store refused to save it","format":2}"#;

/// Renews the locks of a call whose result may be saved or not, so that nobody else does the work
/// meanwhile.
///
/// Returns whether the `error` of the save is a refusal: it is permanent, while renewals get an
/// answer. So this is no outage, and waiting won't end it.
pub(super) async fn renew_unsaved(
    store: &dyn Store,
    acquisition: &Acquisition,
    error: &StoreError,
) -> bool {
    let timeout = acquisition.request.settings.command_timeout;
    renew(store, &acquisition.saving(None).locks(timeout))
        .await
        .is_ok()
        && !error.is_transient()
}

/// Saves the result of an acquisition, or `text` in its place, under its lock, which stays. Returns
/// whether that was possible. If the lock isn't held, the key must be free and have no result.
pub(crate) async fn save(
    store: &dyn Store,
    acquisition: &Acquisition,
    text: Option<&str>,
) -> Result<bool, StoreError> {
    let locks = acquisition.locks(acquisition.request.settings.command_timeout);
    let Some((lock, save)) = locks.iter().find_map(|lock| Some((lock, lock.save?))) else {
        return Ok(true);
    };
    let save = Save {
        result: text.unwrap_or(save.result),
        late: true,
        ..save
    };
    let lock = Lock {
        save: Some(save),
        ..*lock
    };
    Ok(renew(store, &[lock]).await? == Renewed::Extended)
}

/// Returns the last answer.
async fn renew(store: &dyn Store, locks: &[Lock<'_>]) -> Result<Renewed, StoreError> {
    let last = Mutex::new(Err(StoreError::unanswered("the store left out an answer")));
    store.renew(locks, &|_, answer| *last.lock() = answer).await;
    last.into_inner()
}
