//! Saves a result without releasing the lock, by sending the result with a renewal.
//!
//! The watchdog does this if the call's own release couldn't save the result, or if the lock has to
//! stay held.

use std::time::Duration;

use crate::request::Acquisition;
use crate::store::{Lock, Renewed, Save, Store, StoreError, last_answer};

/// A record that only says that the work is done. It is short and contains only ASCII, so a store
/// that rejects a result may accept this instead.
pub(crate) const TOMBSTONE: &str = r#"{"error":"the store refused to save it","format":2}"#;

/// Renews the locks after a failed save, so that nobody else repeats the work in the meantime.
///
/// Returns `true` if the save failed because the store rejected the result. We conclude this when
/// the save's `error` is permanent and the renewal receives a reply, which rules out an outage.
pub(super) async fn renew_unsaved(
    store: &dyn Store,
    acquisition: &Acquisition,
    error: &StoreError,
    timeout: Duration,
) -> bool {
    renew(store, &acquisition.saving(None).locks(timeout))
        .await
        .is_ok()
        && !error.is_transient()
}

/// Saves an acquisition's result, or `text` in its place, without releasing the lock. Returns
/// whether it was saved.
///
/// If the lock is no longer held, the save only succeeds if the key is free and has no result.
pub(crate) async fn save(
    store: &dyn Store,
    acquisition: &Acquisition,
    text: Option<&str>,
    timeout: Duration,
) -> Result<bool, StoreError> {
    let locks = acquisition.locks(timeout);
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

/// Tries once to save a tombstone in place of a rejected result, so that later calls don't repeat
/// the work. Returns whether the tombstone was saved.
pub(super) async fn save_tombstone(
    store: &dyn Store,
    acquisition: &Acquisition,
    timeout: Duration,
) -> bool {
    let mark = acquisition.result().and_then(|result| result.mark.as_ref());
    let with_identity = mark.map(|mark| mark.attempt.tombstone());

    // An at-most-once call first tries a tombstone that identifies the call. If that save fails,
    // the store might still accept the shorter `TOMBSTONE`.
    for text in with_identity.as_deref().into_iter().chain([TOMBSTONE]) {
        if let Ok(is_saved) = save(store, acquisition, Some(text), timeout).await {
            return is_saved;
        }
    }
    false
}

/// Renews locks, and returns the last of their replies.
async fn renew(store: &dyn Store, locks: &[Lock<'_>]) -> Result<Renewed, StoreError> {
    last_answer(locks, store, Store::renew).await
}
