//! The [`macro@distributed_lock`], [`macro@once`] and [`macro@scheduled`] attributes.
//!
//! Use them through the `distlock` crate.
//!
//! An attribute is expanded in three stages, each of which passes a plain value to the next:
//!
//! 1. `parse` reads the arguments and the annotated item.
//! 2. `check` validates both and builds a `Spec`. It collects all errors and reports them together.
//!    Its `rules` also reject valid arguments that would return a wrong result.
//! 3. `expand` generates the function. This stage can't fail.
//!
//! In rust-analyzer, `editor` runs instead of `expand`.

/// Like `quote!`, but with `Span::mixed_site()`. The local variables in these tokens are hygienic,
/// and lints treat the tokens as generated code.
macro_rules! quote_mixed {
    ($($tokens:tt)*) => {
        quote::quote_spanned!(proc_macro2::Span::mixed_site()=> $($tokens)*)
    };
}

mod attribute;
mod scheduled;
mod key_macro;

mod parse;
mod check;
mod expand;
mod editor;

mod syntax;
mod errors;
mod kind;

use crate::attribute::attribute;
use crate::kind::Kind;

// Hide this page from doc tests, which would need another build of the runtime.
// `tests/documents.rs` runs its examples instead.
#[cfg_attr(not(doctest), doc = include_str!("attribute.md"))]
#[proc_macro_attribute]
pub fn distributed_lock(
    args: proc_macro::TokenStream,
    item: proc_macro::TokenStream,
) -> proc_macro::TokenStream {
    attribute(Kind::Lock, args.into(), item.into()).into()
}

#[cfg_attr(not(doctest), doc = include_str!("once.md"))]
#[proc_macro_attribute]
pub fn once(
    args: proc_macro::TokenStream,
    item: proc_macro::TokenStream,
) -> proc_macro::TokenStream {
    attribute(Kind::Once, args.into(), item.into()).into()
}

#[cfg_attr(not(doctest), doc = include_str!("scheduled.md"))]
#[proc_macro_attribute]
pub fn scheduled(
    args: proc_macro::TokenStream,
    item: proc_macro::TokenStream,
) -> proc_macro::TokenStream {
    scheduled::attribute(args.into(), item.into()).into()
}

/// The implementation of `distlock::key!`.
#[doc(hidden)]
#[proc_macro]
pub fn key(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    key_macro::expand(input.into()).into()
}

#[cfg(all(test, feature = "idempotent"))]
mod coverage;
#[cfg(test)]
mod snapshots;
