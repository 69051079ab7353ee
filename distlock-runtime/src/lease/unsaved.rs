//! The results that the watchdog has yet to save.
//!
//! Later calls in this process replay these results from memory, and a shutdown reports any that
//! are still unsaved.

use std::sync::{Arc, Weak};

use crate::base::sync::Mutex;
use crate::events::Reporter;
use crate::request::{Acquisition, CallResult, Fate, Request};
use crate::store::token::Token;
use crate::types::key::Key;

/// Weak references to the unsaved results, which are owned by their cleanups or tasks.
#[derive(Default)]
pub(crate) struct UnsavedResults(Mutex<Vec<Unsaved>>);

struct Unsaved {
    result: Weak<CallResult>,
    request: Weak<Request>,
    token: Token,
}

impl UnsavedResults {
    /// Registers the result of an acquisition, if it has one.
    pub(super) fn add(&self, acquisition: &Acquisition) {
        if let Some(result) = acquisition.result().map(Arc::downgrade) {
            let mut all = self.0.lock();
            all.retain(|unsaved| unsaved.result.strong_count() > 0);
            all.push(Unsaved {
                result,
                request: Arc::downgrade(&acquisition.request),
                token: *acquisition.reporter().token,
            });
        }
    }

    /// Returns the unsaved result for `key`, if there is one.
    pub(crate) fn find(&self, key: &Key) -> Option<Arc<str>> {
        self.0
            .lock()
            .iter()
            .filter_map(Unsaved::result)
            .find(|result| result.key == *key)
            .map(|result| result.text.clone())
    }

    /// Reports all unsaved results as lost. Called at the end of a shutdown, after which the
    /// process may exit.
    pub(crate) fn report(&self) {
        let all = std::mem::take(&mut *self.0.lock());
        for unsaved in all {
            if let Some(acquisition) = unsaved
                .result()
                .and(unsaved.request.upgrade())
                .map(Acquisition::new)
            {
                let why = "the store didn't accept the result before shutdown";
                Reporter {
                    token: &unsaved.token,
                    ..acquisition.reporter()
                }
                .result_lost(why);
            }
        }
    }
}

impl Unsaved {
    /// Returns the result, unless it has been saved, rejected or dropped.
    fn result(&self) -> Option<Arc<CallResult>> {
        self.result
            .upgrade()
            .filter(|result| result.fate() == Fate::Unsaved)
    }
}
