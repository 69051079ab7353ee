//! Contains the attributes [`macro@distributed_lock`] and [`macro@scheduled`]. Use them through the
//! crate `distlock`.
//!
//! An attribute is expanded in three stages, each of which passes a plain value to the next:
//!
//! 1. `args` parses the arguments, and `function` the annotated item.
//! 2. `check` validates both, and builds a `Spec`. All errors are collected and reported at once.
//! 3. `expand` generates the function. This stage can't fail.

/// Like `quote!`, but with `Span::mixed_site()`. The local variables in these tokens are hygienic,
/// and lints treat the tokens as generated code.
macro_rules! quote_mixed {
    ($($tokens:tt)*) => {
        quote::quote_spanned!(proc_macro2::Span::mixed_site()=> $($tokens)*)
    };
}

mod args;
mod names;
mod suggest;
mod errors;
mod function;
mod returning;
mod check;
mod at_most_once;
mod blocking;
mod gate;
mod detach;
mod key;
mod key_macro;
mod template;
mod unfilled;
mod varying;
mod hygiene;
mod options;
mod words;
mod literal;
mod duration;
mod expand;
mod call;
mod scheduled;
mod params;
mod neighbours;
mod mentions;
mod types;

use proc_macro2::TokenStream;
use quote::{ToTokens, quote};

use crate::args::Args;
use crate::check::Spec;
use crate::errors::Errors;
use crate::function::Function;

// `tests/documents.rs` runs the examples of this page. As doc tests of this crate, they would need
// another build of the runtime.
#[cfg_attr(not(doctest), doc = include_str!("attribute.md"))]
#[proc_macro_attribute]
pub fn distributed_lock(
    args: proc_macro::TokenStream,
    item: proc_macro::TokenStream,
) -> proc_macro::TokenStream {
    attribute(args.into(), item.into()).into()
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

/// Expands `#[distributed_lock]`. After an error the item is emitted, too, so that its callers get
/// no follow-up errors.
fn attribute(args: TokenStream, item: TokenStream) -> TokenStream {
    let failed =
        |error: syn::Error, item| error.into_compile_error().into_iter().chain(item).collect();
    let mut function: Function = match syn::parse2(item.clone()) {
        Ok(function) => function,
        Err(error) => return failed(function::mocked(&item).unwrap_or(error), item),
    };
    let lower = function.take_locks();
    // The lower attributes are checked here. Left on the item, they would report their errors
    // again.
    let kept = if lower.is_empty() {
        item.clone()
    } else {
        function.to_token_stream()
    };
    match check(args.clone(), lower, &function) {
        Ok(spec) => {
            let krate = &spec.krate;
            let needs_whole = neighbours::needs_whole_for(&spec);
            let reordered =
                neighbours::reordered(item, quote!(#krate::distributed_lock), args, needs_whole);
            reordered.unwrap_or_else(|| expand::expand(function, &spec))
        }
        Err(error) => failed(error, kept),
    }
}

/// Checks this attribute and the `lower` ones on the same function, and merges them into one
/// `Spec`.
fn check(args: TokenStream, lower: Vec<TokenStream>, function: &Function) -> syn::Result<Spec> {
    let check = |args| {
        let mut args = Args::read(args);
        blocking::check(&mut args, function);
        check::check(args, function)
    };
    let mut errors = Errors::default();
    let mut specs = Vec::new();
    for args in lower {
        match check(args) {
            Ok(spec) => specs.push(spec),
            Err(error) => errors.push(error),
        }
    }
    check::returned(function, &mut errors);
    match check(args) {
        Ok(spec) => {
            let spec = Spec {
                lower: specs,
                ..spec
            };
            check::bindings(spec.all(), None, &mut errors);
            if detach::requested(&spec).is_some() {
                detach::check(function, &mut errors);
            }
            errors.or(spec)
        }
        Err(mut error) => {
            if let Err(more) = errors.or(()) {
                error.combine(more);
            }
            Err(error)
        }
    }
}

#[cfg(test)]
mod snapshots;
