//! What an idempotent call saves of the value that its function returns.

mod record;
mod function;
mod fingerprint;
mod round_trip;
mod canonical;

use std::marker::PhantomData;
use std::ops::Deref;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub(super) use self::fingerprint::hex;
use self::record::read;
pub(crate) use self::record::write;
pub(super) use self::record::{Record, identity_members, member, to_json};
use super::outcome::Saving;
use crate::request::ResultType;

/// What an idempotent function may return.
#[diagnostic::on_unimplemented(
    message = "an idempotent call saves what it returns, and `{Self}` can't be saved",
    label = "this needs `Serialize` and `Deserialize`",
    note = "for a response type such as `Json<T>` or `StatusCode`, lock an inner function that returns the `T`, and build the response in the handler",
    note = "for a type of your own, add `#[derive(serde::Serialize, serde::Deserialize)]`; a generic type needs `serde::Serialize + serde::de::DeserializeOwned`"
)]
pub trait Savable: Serialize + DeserializeOwned {}

#[diagnostic::do_not_recommend]
impl<T: Serialize + DeserializeOwned> Savable for T {}

/// The type that a function returns, to choose what is saved: of a `Result` only what is in an
/// `Ok`, and of any other type everything.
///
/// The compiler looks for [`saving`](Self::saving) here, which only a `Result` has, and then in
/// [`Plain`].
#[derive(Debug)]
pub struct Returned<R>(Plain<R>);

/// A type that a function returns.
#[derive(Debug)]
pub struct Plain<R>(PhantomData<fn() -> R>);

impl<R> Returned<R> {
    /// Names a type.
    #[allow(clippy::new_without_default)]
    pub fn new() -> Returned<R> {
        Returned(Plain::new())
    }
}

impl<R> Plain<R> {
    /// The same for a type that has no name: an `impl Trait`, which is no `Result`.
    #[allow(clippy::new_without_default)]
    pub fn new() -> Plain<R> {
        Plain(PhantomData)
    }
}

impl<R> Deref for Returned<R> {
    type Target = Plain<R>;

    fn deref(&self) -> &Plain<R> {
        &self.0
    }
}

impl<T, E> Returned<Result<T, E>> {
    /// Saves what is in an `Ok`. The next call after an `Err` runs the function again.
    pub fn saving(&self) -> Saving<Result<T, E>>
    where
        T: Savable,
    {
        Saving {
            is_failure: Result::is_err,
            write: |returned, lease| returned.as_ref().ok().map(|value| write(value, lease)),
            read: |saved, request| read(saved, request).map(Ok),
            result_type: ResultType::of::<T>(),
        }
    }
}

impl<R> Plain<R> {
    /// Saves whatever the function returns.
    #[allow(clippy::unused_self)] // The compiler finds it by the value.
    pub fn saving(&self) -> Saving<R>
    where
        R: Savable,
    {
        Saving {
            is_failure: |_| false,
            write: |returned, lease| Some(write(returned, lease)),
            read,
            result_type: ResultType::of::<R>(),
        }
    }
}
