//! Contains the attributes [`macro@distributed_lock`] and [`macro@scheduled`]. Use them through the
//! crate `distlock`.
//!
//! Read in this order: `args` is the syntax, `check` makes a `Spec` of it, `expand` writes the
//! function. What one stage gives the next is a plain value, and all mistakes are reported at once.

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

// `tests/documents.rs` tests the programs in it. Here, the runtime and `redis` would be built once
// more for them.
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

/// What `distlock::key!` expands to.
#[doc(hidden)]
#[proc_macro]
pub fn key(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    key_macro::expand(input.into()).into()
}

/// What was written stays, also if it can't be locked, so that one mistake is one error.
fn attribute(args: TokenStream, item: TokenStream) -> TokenStream {
    let failed =
        |error: syn::Error, item| error.into_compile_error().into_iter().chain(item).collect();
    let mut function: Function = match syn::parse2(item.clone()) {
        Ok(function) => function,
        Err(error) => return failed(function::mocked(&item).unwrap_or(error), item),
    };
    let lower = function.take_locks();
    // The attributes below this one are judged here, and so must not be left to be judged again.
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

/// Judges this attribute and those below it.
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
