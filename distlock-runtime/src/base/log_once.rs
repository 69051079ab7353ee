//! Remembers which warnings the process has logged, so that each appears once.

use std::collections::BTreeSet;

use crate::base::sync::Mutex;

/// The limit on the remembered warnings of one kind. Some of their subjects come from the store.
const MAX_SUBJECTS: usize = 1_000;

/// The subjects for which one kind of warning has been logged.
pub(crate) struct LogOnce(Mutex<BTreeSet<String>>);

impl LogOnce {
    pub(crate) const fn new() -> LogOnce {
        LogOnce(Mutex::new(BTreeSet::new()))
    }

    /// Returns `true` the first time that it gets the subject with these parts.
    pub(crate) fn is_new(&self, parts: &[&str]) -> bool {
        let subject = parts.join("\0");
        let mut logged = self.0.lock();
        logged.len() < MAX_SUBJECTS && logged.insert(subject)
    }
}
