//! The fingerprint of an idempotent call, and the argument `skip`, which leaves parameters out of
//! it.

use proc_macro2::{Ident, TokenStream};
use quote::{ToTokens, quote};
use syn::Expr;

use crate::args::Args;
use crate::function::{Binding, Function};
use crate::mentions::Mentions;
use crate::{key, suggest};

/// The values that make two calls with the same key the same request.
pub(crate) enum Fingerprint {
    /// `fingerprint = expression`
    Expression(Expr),
    /// The default of `#[once]`.
    Parameters(Vec<Binding>),
}

impl Fingerprint {
    /// Returns the user's code that the fingerprint consists of.
    pub(crate) fn tokens(&self) -> TokenStream {
        match self {
            Fingerprint::Expression(expr) => expr.to_token_stream(),
            Fingerprint::Parameters(parameters) => {
                let names = parameters.iter().map(|parameter| &parameter.name);
                quote!(#(#names),*)
            }
        }
    }
}

/// Checks the names in `skip(..)`, and returns them.
pub(crate) fn skipped(args: &mut Args, function: &Function) -> Vec<Ident> {
    let skipped = std::mem::take(&mut args.skipped);
    let names = function.names();
    let written = Mentions::of(args.value("fingerprint").to_token_stream());
    for name in &skipped {
        let text = name.to_string();
        // `#[instrument]` needs `skip(self)`, so it is a habit.
        if name == "self" && function.sig.receiver().is_some() {
            continue;
        }
        if !names.contains(&text) {
            let guess = suggest::nearest(&text, names.iter().map(String::as_str))
                .map(|meant| format!("; did you mean `{meant}`?"))
                .unwrap_or_default();
            let known = key::known(&names);
            let message = format!("there is no `{name}` to skip ({known}){guess}");
            args.errors.at(name, message);
        } else if written.contains(&text) {
            let message = format!("`{name}` is in `fingerprint`, too; remove one of the two");
            args.errors.at(name, message);
        }
    }
    skipped
}
