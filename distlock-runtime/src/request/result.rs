//! The result of an idempotent call, on its way to the store.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::mark::{Fate, ResultMark};
use crate::base::sync::Mutex;
use crate::types::key::Key;

/// The serialized result of an idempotent call, with the key under which it is saved.
pub(crate) struct CallResult {
    pub(crate) key: Key,
    pub(crate) text: Arc<str>,
    /// How long the store keeps the result.
    pub(crate) keep: Duration,
    /// The mark to close after the save, if the call has `at_most_once`.
    pub(crate) mark: Option<ResultMark>,
    fate: Mutex<Fate>,
}

impl CallResult {
    /// Creates an unsaved result, to be shared between the call and the watchdog.
    pub(crate) fn new(
        key: Key,
        text: String,
        keep: Duration,
        mark: Option<ResultMark>,
    ) -> Arc<CallResult> {
        Arc::new(CallResult {
            key,
            text: text.into(),
            keep,
            mark,
            fate: Mutex::new(Fate::Unsaved),
        })
    }

    pub(crate) fn fate(&self) -> Fate {
        *self.fate.lock()
    }

    /// Records how saving has ended, and tells the call's mark, if it has one.
    pub(crate) fn settle(&self, fate: Fate) {
        // Tell the mark first, so that whoever sees the fate can also wait for the mark's last write.
        if let Some(mark) = &self.mark {
            mark.attempt.clone().close_after_save(fate);
        }

        let mut known = self.fate.lock();
        *known = fate.max(*known);
    }

    /// If the result was saved, waits for the final write to the call's mark. The process may exit
    /// as soon as a caller has the result, and without that write the mark would outlive the
    /// result.
    pub(crate) async fn mark_closed(&self) {
        if let Some(closing) = self.mark.as_ref().and_then(|mark| mark.attempt.closing()) {
            closing.await;
        }
    }
}

/// Omits the text, which may contain secrets.
impl fmt::Debug for CallResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallResult")
            .field("key", &self.key)
            .field("fate", &self.fate())
            .finish_non_exhaustive()
    }
}
