//! The types that describe an in-doubt key and the outcome of recovering it.

use std::fmt::Display;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use super::template;

/// Information about a key that is in doubt.
///
/// A key is *in doubt* when an `at_most_once` call started but ended without a result, so its work
/// may or may not have been done.
///
/// The strings in this struct come from the store, so escape them before you display them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Doubt {
    /// The key of the call.
    ///
    /// The attribute percent-encodes some characters in its arguments, so use
    /// [`key_part`](Self::key_part) to extract an ID from the key.
    pub key: String,
    /// The name of the process that started the attempt. This is `host/pid`, unless the process has
    /// set its own name.
    pub owner: String,
    /// The time at which the attempt started, according to that process's clock.
    ///
    /// Another service may record an earlier time for the attempt's work, so search for that work
    /// by ID rather than by time.
    pub since: SystemTime,
    /// The time at which the attempt ended.
    ///
    /// If the process couldn't record its end time, this is the latest time at which the attempt
    /// could have ended. It is `None` until that time has passed.
    pub ended: Option<SystemTime>,
    /// Why the attempt ended: the function's error, the loss of its lock, or a cancellation.
    ///
    /// The message is at most 256 bytes long, and each URL in it is reduced to its scheme and host.
    /// It is `None` after a crash, or if the error has no message.
    pub error: Option<String>,
    /// The attempt's lock token, which you can use to find the attempt in the logs.
    pub token: String,
    /// The call's `name`, or the path of its function if `name` isn't set.
    pub name: Option<String>,
    /// The time at which the key stops being in doubt. After that, the next call runs the function.
    pub expires: Option<SystemTime>,
}

impl Doubt {
    /// Extracts the value of the placeholder `name` from the key.
    ///
    /// This is the inverse of the attribute's `key` argument, so pass the same template that the
    /// attribute uses.
    ///
    /// Returns `None` if the key doesn't match the template, if the template has no such
    /// placeholder, or if no value of `T` produces exactly this key. For example, `order:007` isn't
    /// the key of order 7.
    ///
    /// - A placeholder at the end of the template matches the rest of the key. For example, with
    ///   the template `order:<id>` and the key `order:4:refund`, reading `id` as a `String` returns
    ///   `4:refund`. To avoid this, give each function its own prefix.
    /// - The only format that this method can reverse is zero padding, as in `{id:08}`. If a
    ///   placeholder uses any other format, read it as a `String`.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(doubt: distlock::Doubt) -> Option<()> {
    /// let shop: String = doubt.key_part("order:<shop>:<id>", "shop")?;
    /// let id: u64 = doubt.key_part("order:<shop>:<id>", "id")?;
    /// # None }
    /// ```
    pub fn key_part<T: FromStr + Display>(&self, template: &str, name: &str) -> Option<T> {
        template::value_in(&self.key, template, name)
    }
}

/// The outcome of [`LockManager::recover`](crate::LockManager::recover).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Recovery<T> {
    /// The work was done. Its result has been saved, and later calls receive it.
    Found(T),
    /// The lookup found nothing, so the key is no longer in doubt.
    ///
    /// The next call normally runs the function. If that call has a `recover` option, it first
    /// looks for the work once more, and skips the function if it finds a result.
    ///
    /// If that second lookup finds a result, but the call's parameters differ from those of the
    /// interrupted attempt, the call fails with
    /// [`LockError::DifferentRequest`](crate::LockError::DifferentRequest), and the key is in doubt
    /// again.
    NotDone,
    /// The lookup found nothing, but it ran too early to prove that the work wasn't done.
    ///
    /// The lookup started before `settle` had passed, when the interrupted attempt could still take
    /// effect. The key stays in doubt.
    TooEarly {
        /// How long to wait before another lookup can clear the key.
        retry_after: Duration,
    },
    /// The key's state has changed since it was listed, so distlock left it alone.
    ///
    /// The key now has a result, someone has cleared it, or another attempt has run in the
    /// meantime.
    Changed,
}
