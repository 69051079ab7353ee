//! A compile-time check that a `blocking` function doesn't return a future, even through a type
//! alias.
//!
//! The generated code calls `no_future(Probe::<T>::NEW.kind())`. The inherent `kind` method exists
//! only if `T` is a future, and Rust prefers it to the trait method of the same name. Only the
//! trait method returns a type that `no_future` accepts.

use std::marker::PhantomData;

/// A placeholder for the function's return type.
#[derive(Debug)]
pub struct Probe<T>(PhantomData<T>);

impl<T> Probe<T> {
    /// The only value of this type.
    pub const NEW: Probe<T> = Probe(PhantomData);
}

impl<T: Future> Probe<T> {
    /// Returns the marker for a future.
    pub fn kind(self) -> ReturnedFuture {
        ReturnedFuture
    }
}

/// The fallback that provides `kind` for all other types.
pub trait AnyValue: Sized {
    /// Returns `()`, the marker for any other type.
    fn kind(self) {}
}

impl<T> AnyValue for Probe<T> {}

/// The marker that [`no_future`] rejects.
#[derive(Debug)]
pub struct ReturnedFuture;

/// The trait bound on [`no_future`], which provides the compiler's error message.
#[diagnostic::on_unimplemented(
    message = "this `blocking` function returns a future, which would run without the lock",
    note = "remove `blocking`, and either make the function `async` or declare its return type as \
            `impl Future<Output = ..>` or `Pin<Box<dyn Future<Output = ..>>>`"
)]
pub trait NoFuture {}

#[diagnostic::do_not_recommend]
impl NoFuture for () {}

/// Compiles only if the argument is the `()` marker.
pub fn no_future(_: impl NoFuture) {}
