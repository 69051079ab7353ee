//! What a store knows of marks. A mark says that an at-most-once call has begun, and is the saved result of a side key.

/// The end of a mark's key. No key of the attribute ends like this, because it percent-encodes `%` in its arguments.
pub(crate) const MARK_SUFFIX: &str = "%distlock.mark";

pub(crate) fn is_mark(key: &str) -> bool {
    key.ends_with(MARK_SUFFIX)
}
