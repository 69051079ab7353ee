//! Makes rust-analyzer complete a name from a fixed list.

use std::collections::BTreeSet;

use proc_macro2::{Ident, Span, TokenStream};
use quote::ToTokens;
use syn::ext::IdentExt;

use super::any_value;

// Input:
//     ["cancel", "finish"], fi
//
// Output:
//     let _ = {
//         Names { fi: (), ..ANY };
//         struct Names { cancel: (), fi: (), finish: () }
//     };
//
/// Generates a struct literal in which rust-analyzer suggests exactly those `offered` names that
/// aren't `written` yet. `describe` returns the hover text for a name.
pub(super) fn choice(
    offered: &[&str],
    written: impl IntoIterator<Item = Ident>,
    describe: impl Fn(&str) -> Option<String>,
) -> TokenStream {
    let written = written.into_iter();
    let written: Vec<_> = written
        .filter_map(|name| field(&name.unraw().to_string(), name.span()))
        .collect();

    // Declare a field for each unknown name too. We already report such names, so rust-analyzer
    // shouldn't add a second error.
    let offered = offered
        .iter()
        .filter_map(|name| field(name, Span::mixed_site()));
    let fields: BTreeSet<Ident> = written.iter().cloned().chain(offered).collect();
    let fields = fields.into_iter().map(|mut name| {
        name.set_span(Span::mixed_site());
        let docs = describe(&name.to_string()).map(|text| quote_mixed!(#[doc = #text]));
        quote_mixed!(#docs #name: ())
    });

    let any = any_value();
    quote_mixed! {
        let _ = {
            Names { #(#written: (),)* ..#any };
            struct Names { #(#fields),* }
        };
    }
}

/// Returns the placeholder for a name that hasn't been typed yet.
///
/// Without it, inserting rust-analyzer's marker word would add a field to the struct literal, and
/// rust-analyzer would then offer no completions.
pub(super) fn blank() -> Ident {
    Ident::new("__distlock_blank", Span::mixed_site())
}

/// Converts `name` to a field name. A partly typed name may be a keyword that needs `r#`, such as
/// `mod` while the user is typing `mode`.
fn field(name: &str, span: Span) -> Option<Ident> {
    if matches!(name, "crate" | "self" | "Self" | "super" | "_") {
        return None;
    }

    let plain = Ident::new(name, span);
    Some(syn::parse2(plain.to_token_stream()).unwrap_or_else(|_| Ident::new_raw(name, span)))
}
