//! The description of a key in doubt, and the outcome of its recovery.

use std::fmt::Display;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use super::template;

/// Describes a key in doubt: a call with `at_most_once` has begun, and has ended without a result.
///
/// The texts come from the store. Escape them before you show them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Doubt {
    /// The key of the call. The attribute percent-encodes some characters of its arguments, so
    /// take an id from it with [`key_part`](Self::key_part).
    pub key: String,
    /// The process that began the attempt: `host/pid`, or the name that it has set.
    pub owner: String,
    /// When the attempt began, by that process's clock.
    pub since: SystemTime,
    /// When the attempt ended. If its process couldn't record that, this is the latest time at
    /// which it can have ended, and `None` until then.
    pub ended: Option<SystemTime>,
    /// Why the attempt ended, in up to 256 bytes: the function's error, the loss of its lock, or a
    /// cancellation. `None` after a crash, and for an error without a text.
    pub error: Option<String>,
    /// The token of the attempt's lock, which its log shows, too.
    pub token: String,
    /// The call's `name`, or else the path of its function.
    pub name: Option<String>,
    /// When the doubt expires. From then on, the next call runs the function.
    pub expires: Option<SystemTime>,
}

impl Doubt {
    /// Returns the value that the placeholder `name` had when `template` made this doubt's key. It is
    /// the inverse of the attribute's `key`, so pass the same template.
    ///
    /// Returns `None` if the key doesn't match the template, if the template has no such placeholder,
    /// or if no `T` gives exactly this key. For example, `order:007` isn't the key of order 7.
    ///
    /// - A placeholder at the end takes the rest of the key. So as a `String`, the `id` of `order:<id>`
    ///   in the key `order:4:refund` is `4:refund`. Give each function a prefix of its own.
    /// - Of the formats, only padding with zeros is undone, as in `{id:08}`. Read a placeholder with
    ///   another format as a `String`.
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
    /// The work was done. Its result is saved, and later calls get it.
    Found(T),
    /// The look-up has found nothing, so the doubt has ended. The next call runs the function,
    /// unless its own `recover` finds a result. A call with other parameters doesn't get that result,
    /// but [`LockError::DifferentRequest`](crate::LockError::DifferentRequest), and the key is in doubt again.
    NotDone,
    /// The look-up has found nothing, but it began before `settle` had passed. The doubt stays.
    TooEarly {
        /// The time until a look-up can end the doubt.
        retry_after: Duration,
    },
    /// The doubt has changed since it was listed, and was left alone. The key has a result by now,
    /// somebody has ended the doubt, or an attempt has run since.
    Changed,
}
