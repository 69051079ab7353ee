//! Checks that a parameter in the fingerprint of `#[once]` can be serialized.
//!
//! This is specialization by auto-deref. [`Parameter`] has the method `checked` only for such a
//! type. For any other, the compiler finds that of [`Unserializable`], and reports its bound. That
//! method returns `()`, so no second error follows.

use std::marker::PhantomData;
use std::ops::Deref;

use serde::Serialize;

/// A type that `#[once]` can put into its fingerprint.
#[diagnostic::on_unimplemented(
    message = "`#[once]` compares this parameter with that of a retry, and `{Self}` can't be \
               serialized",
    label = "add this parameter to `skip(..)` in the attribute",
    note = "if it says what work to do, add `#[derive(serde::Serialize)]` to its type instead"
)]
pub trait InFingerprint {}

#[diagnostic::do_not_recommend]
impl<T: Serialize + ?Sized> InFingerprint for T {}

/// A borrowed parameter.
pub struct Parameter<'a, T>(&'a T, Unserializable<T>);

/// The fallback of [`Parameter`].
pub struct Unserializable<T>(PhantomData<fn() -> T>);

impl<'a, T> Parameter<'a, T> {
    /// Borrows a parameter.
    pub fn of(value: &'a T) -> Self {
        Parameter(value, Unserializable(PhantomData))
    }
}

impl<'a, T: Serialize> Parameter<'a, T> {
    /// Returns the parameter.
    pub fn checked(&self) -> &'a T {
        self.0
    }
}

impl<T> Deref for Parameter<'_, T> {
    type Target = Unserializable<T>;

    fn deref(&self) -> &Unserializable<T> {
        &self.1
    }
}

impl<T> Unserializable<T> {
    /// Causes the compile error.
    pub fn checked(&self)
    where
        T: InFingerprint,
    {
    }
}
