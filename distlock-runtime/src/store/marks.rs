//! The keys of distlock's own records. Each ends with `%distlock.` and a word, and every built-in
//! store can list them.

/// The suffix of the key under which a call with `at_most_once` saves its mark.
pub(crate) const MARK_SUFFIX: &str = "%distlock.mark";

#[allow(dead_code, reason = "only some stores treat marks in their own way")]
pub(crate) fn is_mark(key: &str) -> bool {
    key.ends_with(MARK_SUFFIX)
}

/// Returns whether [`Store::list_results`](super::Store::list_results) has to find this key.
pub(crate) fn is_listed(key: &str) -> bool {
    key.rsplit_once('%')
        .is_some_and(|(_, end)| end.starts_with("distlock."))
}
