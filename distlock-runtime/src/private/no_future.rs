//! A compile-time check that a `blocking` function doesn't return a future, also behind an alias.
//!
//! The expansion calls `no_future(Probe::<T>::NEW.kind())`. Rust prefers the inherent method
//! `kind`, which exists only if `T` is a future, to the trait's method. Only the trait's method
//! returns a type that `no_future` accepts.

use std::marker::PhantomData;

/// Stands for the return type.
#[derive(Debug)]
pub struct Probe<T>(PhantomData<T>);

impl<T> Probe<T> {
    /// The only value.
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

/// The bound of [`no_future`], which carries the error message.
#[diagnostic::on_unimplemented(
    message = "this `blocking` function returns a future, which would run without the lock",
    note = "remove `blocking`, and write an `async fn`, or return `impl Future<Output = ..>` or \
            `Pin<Box<dyn Future<Output = ..>>>`"
)]
pub trait NoFuture {}

#[diagnostic::do_not_recommend]
impl NoFuture for () {}

/// Compiles only for the marker `()`.
pub fn no_future(_: impl NoFuture) {}
