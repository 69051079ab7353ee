//! Encodes the `owner` column of a reader or permit. Its row has no column for the time of the
//! acquisition, so the time follows the name after a tab. No name contains a tab.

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

/// Splits a text that begins with a stored owner into the text without the time, and the time in
/// milliseconds since 1970. The time is 0 if there is none.
pub(crate) fn split(text: String) -> (String, u64) {
    let Some((name, rest)) = text.split_once('\t') else {
        return (text, 0);
    };
    let (time, rest) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
    (format!("{name}{rest}"), time.parse().unwrap_or_default())
}
