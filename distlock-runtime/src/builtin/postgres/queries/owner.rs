//! Encodes the `owner` column for a reader or permit holder.
//!
//! These rows have no column for the time of acquisition, so the time is appended to the owner's
//! name, separated by a tab. Names never contain tabs.

use std::borrow::Cow;

use crate::store::Lock;

/// Returns the text for a lock's `owner` column.
pub(crate) fn stored<'a>(lock: &Lock<'a>) -> Cow<'a, str> {
    if lock.mode.is_shared() && lock.asked_at > 0 {
        format!("{}\t{}", lock.owner, lock.asked_at).into()
    } else {
        lock.owner.into()
    }
}

/// Removes the time from a string that starts with a stored owner. Returns the remaining string and
/// the time in milliseconds since 1970, or 0 if there is no time.
pub(crate) fn split(text: String) -> (String, u64) {
    let Some((name, rest)) = text.split_once('\t') else {
        return (text, 0);
    };
    let (time, rest) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
    (format!("{name}{rest}"), time.parse().unwrap_or_default())
}
