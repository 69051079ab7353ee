//! Tracks which warnings the process has logged, so that each one only appears once.

use std::collections::BTreeSet;

use crate::base::sync::Mutex;

/// The maximum number of subjects (the things being warned about) to remember for one kind of
/// warning. Some subjects come from the store, so the set could otherwise grow without bound.
const MAX_SUBJECTS: usize = 1_000;

/// The subjects for which one kind of warning has been logged.
pub(crate) struct LogOnce(Mutex<BTreeSet<String>>);

impl LogOnce {
    pub(crate) const fn new() -> LogOnce {
        LogOnce(Mutex::new(BTreeSet::new()))
    }

    /// Returns `true` the first time it is called with these `parts`, which together form a
    /// subject.
    pub(crate) fn is_new(&self, parts: &[&str]) -> bool {
        let subject = parts.join("\0");
        let mut logged = self.0.lock();
        logged.len() < MAX_SUBJECTS && logged.insert(subject)
    }
}
