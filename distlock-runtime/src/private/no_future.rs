//! Refuses a `blocking` function whose return type is a future, whatever its name is.
//!
//! The expansion calls `no_future(Probe::<T>::NEW.kind())`. Rust prefers the inherent `kind`, which
//! only a future has, to that of the trait.

use std::marker::PhantomData;

/// Stands for the return type.
#[derive(Debug)]
pub struct Probe<T>(PhantomData<T>);

impl<T> Probe<T> {
    /// The only value.
    pub const NEW: Probe<T> = Probe(PhantomData);
}

impl<T: Future> Probe<T> {
    /// The kind of a future.
    pub fn kind(self) -> ReturnedFuture {
        ReturnedFuture
    }
}

/// Has `kind` for all other types.
pub trait AnyValue: Sized {
    /// The kind of any other type.
    fn kind(self) {}
}

impl<T> AnyValue for Probe<T> {}

/// The kind that is refused.
#[derive(Debug)]
pub struct ReturnedFuture;

/// The kind that is accepted.
#[diagnostic::on_unimplemented(
    message = "this `blocking` function returns a future, which would run without the lock",
    note = "remove `blocking`, and write an `async fn`, or return `impl Future<Output = ..>` or \
            `Pin<Box<dyn Future<Output = ..>>>`"
)]
pub trait NoFuture {}

#[diagnostic::do_not_recommend]
impl NoFuture for () {}

/// Checks the kind.
pub fn no_future(_: impl NoFuture) {}
