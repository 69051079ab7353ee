//! The fingerprint of an idempotent call, and the `skip` argument, which excludes parameters from
//! it.

use proc_macro2::{Ident, TokenStream};
use quote::{ToTokens, quote};
use syn::Expr;

use crate::check::key;
use crate::parse::args::Args;
use crate::parse::function::{Binding, Function};
use crate::syntax::mentions::Mentions;

/// Words that suggest that a parameter holds card data or another short secret.
const SECRETS: &[&str] = &[
    "card", "csc", "cvc", "cvc2", "cvv", "cvv2", "exp", "expiry", "iban", "pan", "passcode",
    "password", "pin", "secret", "ssn",
];

/// The values that are compared to decide whether two calls with the same key are the same request.
pub(crate) enum Fingerprint {
    /// `fingerprint = expression`
    Expression(Expr),
    /// The function's parameters, which `#[once]` compares by default.
    Parameters(Vec<Parameter>),
}

/// A function parameter, and how the default fingerprint compares it.
pub(crate) struct Parameter {
    pub(crate) binding: Binding,
    /// The parameter's name in saved records.
    pub(crate) name: String,
    pub(crate) comparison: Comparison,
}

/// How a parameter is compared between the original call and a retry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// The parameter is compared, so its type has to be serializable.
    Required,
    /// The parameter appears in the key, but is compared anyway because the key might contain only
    /// part of its value. If its type doesn't implement `Serialize`, we only warn, because
    /// the `Display` output of a type such as `Sku` usually is its whole value.
    InKey,
    /// Like `InKey`, but the body reads an amount from the parameter, so its type has to be
    /// serializable.
    AmountInKey,
    /// Like `InKey`, but the type's name suggests an ID, so we don't warn if it doesn't implement
    /// `Serialize`.
    IdInKey,
    /// No comparison is needed, because the key contains the parameter's whole value, or the
    /// parameter is the lock manager.
    Needless,
    Skipped,
}

impl Parameter {
    /// Returns whether the name suggests a secret that is short enough to be guessed from its hash.
    pub(crate) fn is_secret(&self) -> bool {
        let name = self.binding.name.to_string();
        name.split('_').any(|word| SECRETS.contains(&word))
    }

    /// Returns whether the generated code reads the parameter's value.
    ///
    /// A secret is read even if it is listed in `skip`. Secrets share one hash, so we need its
    /// value to compare the other secrets with those of an earlier call that didn't skip it.
    pub(crate) fn is_read(&self) -> bool {
        match self.comparison {
            Comparison::Required
            | Comparison::InKey
            | Comparison::AmountInKey
            | Comparison::IdInKey => true,
            Comparison::Needless => false,
            Comparison::Skipped => self.is_secret(),
        }
    }
}

impl Fingerprint {
    /// Returns the user's expression, or the names of the parameters that the fingerprint reads.
    pub(crate) fn tokens(&self) -> TokenStream {
        match self {
            Fingerprint::Expression(expr) => expr.to_token_stream(),
            Fingerprint::Parameters(parameters) => {
                let read = parameters.iter().filter(|parameter| parameter.is_read());
                let names = read.map(|parameter| &parameter.binding.name);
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
        // Accept `skip(self)`, which users write out of habit because `#[instrument]` needs it.
        if name == "self" && function.sig.receiver().is_some() {
            continue;
        }

        if !names.contains(&text) {
            // Don't guess a similar name, which could turn `account` into a skipped `amount`.
            let known = key::known(&names);
            let message = format!("unknown parameter `{name}` in `skip(..)` ({known})");
            args.errors.at(name, message);
        } else if written.contains(&text) {
            let message = format!(
                "`{name}` appears in both `skip(..)` and `fingerprint`; remove it from one of them"
            );
            args.errors.at(name, message);
        }
    }

    skipped
}
