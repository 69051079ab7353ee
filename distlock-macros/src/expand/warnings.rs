//! Warns about arguments that compile, but may not do what their author intended. A mistake that we can
//! recognize reliably is an error instead (see `check::rules`).
//!
//! A macro can emit a warning only through a deprecation. Each warning is therefore a call to an
//! empty, deprecated function in the runtime, whose deprecation note contains the message.

mod request_id;

use proc_macro2::{Ident, Span, TokenStream};
use quote::quote_spanned;
use syn::spanned::Spanned;
use syn::{Attribute, Pat, Path};

use crate::check::Spec;
use crate::check::options::Value;
use crate::expand::call::private;
use crate::parse::function::{Binding, Function};
use crate::syntax::naming;

/// The shortest `settle` that doesn't trigger a warning. Anything shorter is more likely to be in
/// the wrong unit than to reflect a provider's real delay.
const MIN_SETTLE_MILLIS: u64 = 1_000;

/// Generates the warnings for the attribute `top` and those below it.
pub(crate) fn of_function(function: &Function, top: &Spec) -> TokenStream {
    let mut warnings = TokenStream::new();
    for rule in &top.needlessly_allowed {
        warnings.extend(warning(&top.krate, "rule_does_not_apply", rule.span(), &[]));
    }

    for spec in top.all().filter(|spec| spec.is_idempotent()) {
        warnings.extend(varying_parameters(function, spec));

        for (name, place) in [
            (
                "key_has_a_request_id",
                request_id::in_keys(&spec.keys, function),
            ),
            ("every_error_is_definite", wildcard(spec)),
            ("settle_is_tiny", tiny_settle(spec)),
        ] {
            warnings.extend(place.map(|place| warning(&spec.krate, name, place, &[])));
        }
    }

    warnings
}

/// Generates the warning `name` at `place`. An `#[allow]` in `attrs` can silence it.
pub(crate) fn warning(krate: &Path, name: &str, place: Span, attrs: &[Attribute]) -> TokenStream {
    let private = private(krate, place);
    let name = Ident::new(name, place);
    let kept = attrs
        .iter()
        .filter(|attr| attr.path().is_ident("allow") || attr.path().is_ident("cfg"));
    quote_spanned!(place=> #(#kept)* #private::#name();)
}

/// Warns about each compared parameter whose name suggests that its value changes on a retry.
fn varying_parameters(function: &Function, spec: &Spec) -> TokenStream {
    let compared = spec.compared();
    let in_key = spec.keys.mentions();

    let mut warnings = TokenStream::new();
    for Binding { name, attrs, .. } in function.parameters() {
        let text = name.to_string();
        if naming::is_of_one_try(&text) && compared.contains(&text) && !in_key.contains(&text) {
            let note = "parameter_differs_in_a_retry";
            warnings.extend(warning(&spec.krate, note, name.span(), &attrs));
        }
    }

    warnings
}

/// Finds `definite = _`.
fn wildcard(spec: &Spec) -> Option<Span> {
    let definite = spec.at_most_once.as_ref()?.definite.as_ref()?;
    (matches!(definite.pattern, Pat::Wild(_)) && definite.guard.is_none())
        .then(|| definite.pattern.span())
}

fn tiny_settle(spec: &Spec) -> Option<Span> {
    let (name, value) = spec.option("settle")?;
    matches!(value, Value::Millis(millis) if *millis < MIN_SETTLE_MILLIS).then(|| name.span())
}
