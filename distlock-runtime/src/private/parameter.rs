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
    message = "`{Self}` can't be serialized, so `#[once]` can't check that a retry passes the \
               same value for this parameter",
    label = "this parameter must implement `Serialize`",
    note = "if the type is a wrapper around the request, such as `Json<T>`, destructure it: \
            `Json(body): Json<T>`",
    note = "if the parameter describes the work to do, add `#[derive(serde::Serialize)]` to its \
            type",
    note = "if the parameter names the tenant or the user, as a context may, put that part in the \
            key before you skip it, or one tenant will receive another's result; note that changing \
            the key of a deployed function runs finished work again",
    note = "add the parameter to `skip(..)` only if nothing else in it affects the result (for \
            example, a connection pool or a client)",
    note = "if you skip a connection or an executor, begin and commit the transaction inside this \
            function; otherwise, if the caller rolls back, retries will return `Ok` for work that \
            was undone"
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

#[allow(clippy::unused_self)] // Auto-deref only finds methods that take `self`.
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
        note = "the key may contain only a part of this parameter, and distlock can't compare the \
                rest, so a call that differs in another field (such as an amount) would receive \
                the first call's result. Add `#[derive(serde::Serialize)]` to the parameter's \
                type. Use `skip(..)` instead only if the key contains the entire value"
    )]
    pub fn in_key(&self, argument: Argument) -> Argument {
        argument
    }

    /// Returns `argument` without adding the value.
    pub fn optional(&self, argument: Argument) -> Argument {
        argument
    }
}
