use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use crate::events::Reporter;
use crate::key::Key;
use crate::request::{Acquisition, CallResult, Request};
use crate::sync::Mutex;
use crate::token::Token;

/// The results that are still to be saved. A release that is under way owns each of them.
#[derive(Default)]
pub(crate) struct UnsavedResults(Mutex<Vec<Unsaved>>);

struct Unsaved {
    result: Weak<CallResult>,
    request: Weak<Request>,
    token: Token,
}

impl UnsavedResults {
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

    /// The result of a call of this process that isn't saved yet.
    pub(crate) fn find(&self, key: &Key) -> Option<Arc<str>> {
        self.0
            .lock()
            .iter()
            .filter_map(Unsaved::result)
            .find(|result| result.key == *key)
            .map(|result| result.text.clone())
    }

    pub(crate) fn report(&self) {
        let all = std::mem::take(&mut *self.0.lock());
        for unsaved in all {
            if let Some(acquisition) = unsaved
                .result()
                .and(unsaved.request.upgrade())
                .map(Acquisition::new)
            {
                let why = "the store didn't accept it before the shutdown";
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
    fn result(&self) -> Option<Arc<CallResult>> {
        self.result
            .upgrade()
            .filter(|result| !result.is_settled.load(Ordering::Acquire))
    }
}
