//! The types that record whether an [`IdempotentRequest`](super::IdempotentRequest) has a name.

/// The state of an [`IdempotentRequest`](super::IdempotentRequest) that can't run yet, because it
/// needs a [`name`](super::IdempotentRequest::name).
#[derive(Debug)]
pub enum Unnamed {}

/// The state of an [`IdempotentRequest`](super::IdempotentRequest) that has a name.
#[derive(Debug)]
pub enum Named {}

/// The requirement that a request has a name. This trait exists only to explain the compiler's error.
#[diagnostic::on_unimplemented(
    message = "a request that saves its result needs a name",
    label = "call `.name(\"..\")` before this method",
    note = "the name says what the work is, as in `.name(\"refund\")`, so that a refund never \
            returns a payment's result when both use the same key",
    note = "a named request still returns the results that were saved without a name"
)]
pub trait HasName {}

#[diagnostic::do_not_recommend]
impl HasName for Named {}
