//! The types with which the compiler checks that a program has chosen a value for `at_most_once`.

/// Marks an [`IdempotencyLayer`](super::IdempotencyLayer) that is ready to use, because you have
/// chosen whether its handlers may run again. This is the layer's default type parameter.
#[derive(Clone, Copy, Debug)]
pub enum AtMostOnceChosen {}

/// Marks an [`IdempotencyLayer`](super::IdempotencyLayer) that can't be used until you call
/// [`at_most_once`](super::IdempotencyLayer::at_most_once) with `true` or `false`.
///
/// If a function builds a layer and leaves the choice to its caller, give it the return type
/// `IdempotencyLayer<NeedsAtMostOnceTrueOrFalse>`.
// The name is an instruction, because it is all that the compiler shows if types don't match.
#[derive(Clone, Copy, Debug)]
pub enum NeedsAtMostOnceTrueOrFalse {}

/// The bound that gives a layer without a choice its error message.
///
/// The bound applies to the inner service, whose type isn't known yet when the compiler looks up
/// `Layer::layer` or `ServiceBuilder::service`. A bound on `Choice` would make that lookup fail,
/// and the compiler wouldn't show this message.
#[diagnostic::on_unimplemented(
    message = "call `.at_most_once(true)` or `.at_most_once(false)` on this `IdempotencyLayer`",
    label = "this layer doesn't know whether its handlers may run again",
    note = "a handler can do its work, such as charging a card, and then panic, crash or respond \
            with a 5xx status",
    note = "with `.at_most_once(true)`, retries then receive an `in-doubt` error, and the handler \
            doesn't run again",
    note = "`.at_most_once(false)` keeps the earlier behavior: a retry runs the handler again, so \
            its work must be safe to repeat"
)]
pub trait AcceptsLayer<Choice> {}

impl<S> AcceptsLayer<AtMostOnceChosen> for S {}
