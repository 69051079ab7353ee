//! Serializes a parameter for the `#[once]` fingerprint, or makes the compiler report that the
//! parameter can't be serialized.
//!
//! This module uses auto-deref specialization. The methods of [`Parameter`] exist only for
//! serializable types. For any other type, the compiler falls back to the methods of
//! [`Unserializable`].

use std::marker::PhantomData;
use std::ops::Deref;

use serde::Serialize;

use crate::call::Argument;

/// A type that `#[once]` can include in its fingerprint.
#[diagnostic::on_unimplemented(
    message = "`#[once]` compares this parameter with that of a retry, and `{Self}` can't be \
               serialized",
    label = "this needs `Serialize`",
    note = "if it wraps the request, as `Json<T>` does, unwrap it with a pattern: `Json(body): \
            Json<T>`",
    note = "if it says what work to do, add `#[derive(serde::Serialize)]` to its type",
    note = "only if it says nothing about the work, as a pool or a client, add it to `skip(..)` in \
            the attribute",
    note = "if you skip a connection or an executor, begin and commit the transaction inside this \
            function: after a rollback by the caller, retries would get `Ok` for work that was undone"
)]
pub trait InFingerprint {}

#[diagnostic::do_not_recommend]
impl<T: Serialize + ?Sized> InFingerprint for T {}

/// A borrowed parameter.
pub struct Parameter<'a, T>(&'a T, Unserializable<T>);

/// The fallback for a [`Parameter`] whose type can't be serialized.
pub struct Unserializable<T>(PhantomData<fn() -> T>);

impl<'a, T> Parameter<'a, T> {
    /// Borrows a parameter.
    pub fn of(value: &'a T) -> Self {
        Parameter(value, Unserializable(PhantomData))
    }
}

impl<T: Serialize> Parameter<'_, T> {
    /// Adds the value to `argument`. A type that can't be serialized causes a compile error.
    pub fn required(&self, argument: Argument) -> Argument {
        argument.with_value(self.0)
    }

    /// Adds the value to `argument`. A type that can't be serialized causes a compiler warning.
    pub fn in_key(&self, argument: Argument) -> Argument {
        argument.with_value(self.0)
    }

    /// Adds the value to `argument`. A type that can't be serialized is skipped.
    pub fn optional(&self, argument: Argument) -> Argument {
        argument.with_value(self.0)
    }
}

impl<T> Deref for Parameter<'_, T> {
    type Target = Unserializable<T>;

    fn deref(&self) -> &Unserializable<T> {
        &self.1
    }
}

#[allow(clippy::unused_self)] // The compiler finds these methods by the value.
impl<T> Unserializable<T> {
    /// Causes the compile error.
    pub fn required(&self, argument: Argument) -> Argument
    where
        T: InFingerprint,
    {
        argument
    }

    /// Causes the compiler warning.
    #[deprecated(
        note = "the key may show only a part of this parameter, and the rest can't be compared, so a \
                call with another amount in it gets the first call's result; add \
                `#[derive(serde::Serialize)]` to its type; only if the key shows all of it, add it \
                to `skip(..)` instead"
    )]
    pub fn in_key(&self, argument: Argument) -> Argument {
        argument
    }

    /// Returns `argument` without adding the value.
    pub fn optional(&self, argument: Argument) -> Argument {
        argument
    }
}
