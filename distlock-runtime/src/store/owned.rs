//! An owned copy of a `Lock`.

use std::sync::Arc;
use std::time::Duration;

use super::{Lock, MarkChange, Save};

/// A [`Lock`] that owns its strings, so that it can outlive the request it came from.
#[derive(Clone)]
pub(crate) struct OwnedLock {
    key: String,
    token: String,
    owner: String,
    /// The fields of [`Save`]: `result`, `keep` and `late`.
    result: Option<(String, Duration, bool)>,
    mark: Option<Arc<MarkChange>>,
    result_tail: Option<String>,
    /// The remaining fields. The strings in this `Lock` are empty placeholders.
    lock: Lock<'static>,
}

impl OwnedLock {
    pub(crate) fn new(lock: &Lock<'_>) -> OwnedLock {
        OwnedLock {
            key: lock.key.to_owned(),
            token: lock.token.to_owned(),
            owner: lock.owner.to_owned(),
            result: lock
                .save
                .map(|save| (save.result.to_owned(), save.keep, save.late)),
            mark: lock.mark.cloned(),
            result_tail: lock.result_tail.map(str::to_owned),
            lock: Lock {
                key: "",
                token: "",
                owner: "",
                save: None,
                mark: None,
                mark_query: None,
                result_tail: None,
                holder: None,
                ..*lock
            },
        }
    }

    /// Borrows this as a [`Lock`].
    pub(crate) fn get(&self) -> Lock<'_> {
        let save = self.result.as_ref().map(|(result, keep, late)| Save {
            result,
            keep: *keep,
            late: *late,
        });
        Lock {
            key: &self.key,
            token: &self.token,
            owner: &self.owner,
            save,
            mark: self.mark.as_ref(),
            result_tail: self.result_tail.as_deref(),
            ..self.lock
        }
    }
}
