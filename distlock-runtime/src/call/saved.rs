//! Selects the part of a function's return value that an idempotent call saves.
//!
//! The submodules implement the record format and the checks that run before a replay.

mod format;
mod function;
mod fingerprint;
mod parameters;
mod round_trip;
mod dropped;
mod canonical;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::fingerprint::hex;
#[cfg(feature = "idempotent")]
pub(crate) use self::format::member;
use self::format::read;
pub(crate) use self::format::write;
pub(super) use self::format::{
    Difference, SavedCall, identity_members, to_json, token_member, tombstone, why_unreadable,
};
pub(super) use self::function::is_same_source;
pub(crate) use self::function::source_path;
pub use self::parameters::Argument;
use super::outcome::Saving;
use crate::request::ResultType;

/// A type that an idempotent call can save and replay.
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be saved as the result of an idempotent call",
    label = "the result must implement `Serialize` and `Deserialize`",
    note = "for your own type, add `#[derive(serde::Serialize, serde::Deserialize)]`; for a \
            generic type, add the bound `serde::Serialize + serde::de::DeserializeOwned`",
    note = "for a response type such as `Json<T>` or `StatusCode`, lock an inner function that \
            returns the `T`, and build the response in the handler"
)]
pub trait Savable: Serialize + DeserializeOwned {}

#[diagnostic::do_not_recommend]
impl<T: Serialize + DeserializeOwned> Savable for T {}

/// The return type of a function that saves its result, which is always a `Result`.
#[diagnostic::on_unimplemented(
    message = "a function that saves its result must return a `Result`, but this one returns \
               `{Self}`",
    label = "distlock can't tell a success from a failure, and would replay both",
    note = "return `Result<{Self}, E>`, and report a failure as `Err`, which isn't saved; with \
            `#[once]`, an `Err` leaves the key in doubt unless you list it in `definite`",
    note = "if the function is already deployed, keep exactly this type inside `Ok`, or its saved \
            results become unreadable"
)]
pub trait Fallible: Sized {
    /// The type inside `Ok`.
    type Value;

    /// Wraps a replayed value in `Ok`.
    fn of(value: Self::Value) -> Self;

    /// Returns the value to save, or `None` for an `Err`, after which the next call runs again.
    fn value(&self) -> Option<&Self::Value>;
}

#[diagnostic::do_not_recommend]
impl<T, E> Fallible for Result<T, E> {
    type Value = T;

    fn of(value: T) -> Self {
        Ok(value)
    }

    fn value(&self) -> Option<&T> {
        self.as_ref().ok()
    }
}

/// Returns the functions that save and replay the `Ok` value of `R`.
pub fn saving<R: Fallible<Value: Savable>>() -> Saving<R> {
    Saving {
        is_failure: |returned| returned.value().is_none(),
        write: |returned, lease| returned.value().map(|value| write(value, lease)),
        read: |saved, request| read(saved, request).map(R::of),
        result_type: ResultType::of::<R::Value>(),
    }
}
