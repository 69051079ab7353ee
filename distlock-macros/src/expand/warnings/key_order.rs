//! Detects keys that may depend on the order in which a collection is iterated.
//!
//! A result is saved under the call's first key, so a retry with another order wouldn't find it.

use proc_macro2::Span;
use quote::ToTokens;
use syn::spanned::Spanned;
use syn::{Expr, Type};

use crate::check::key::Keys;
use crate::parse::function::{Binding, Function};
use crate::syntax::mentions::Mentions;
use crate::syntax::types;

/// Code fragments that suggest that a key expression sorts a collection or doesn't iterate over it.
const ORDER_INDEPENDENT: &[&str] = &["sort", "BTree", ".get(", ".len(", ".contains"];

/// Finds `keys = expression`, unless the expression lists its keys, as `vec![a, b]` does.
pub(super) fn computed_list(keys: &Keys) -> Option<Span> {
    match keys {
        Keys::Expression(Expr::Macro(list)) if list.mac.path.is_ident("vec") => None,
        Keys::Expression(Expr::Reference(list)) if matches!(*list.expr, Expr::Array(_)) => None,
        Keys::Expression(expr) => Some(expr.span()),
        Keys::One(_) | Keys::Listed(_) => None,
    }
}

/// Finds a parameter that is a hash set or a hash map, and whose elements appear in a key.
pub(super) fn unordered_parameter(keys: &Keys, function: &Function) -> Option<Span> {
    let is_in_key = |parameter: &Binding| {
        let name = parameter.name.to_string();
        keys.values().iter().any(|value| iterates(value, &name))
    };

    let mut parameters = function.parameters().into_iter();
    let found = parameters.find(|it| it.ty.as_ref().is_some_and(is_unordered) && is_in_key(it))?;
    Some(found.name.span())
}

fn is_unordered(ty: &Type) -> bool {
    let parts = types::parts(ty);
    parts.iter().filter_map(types::last_segment).any(|last| {
        let name = last.ident.to_string();
        name.ends_with("HashSet") || name.ends_with("HashMap")
    })
}

/// Guesses whether `value` iterates over the collection `name` without sorting it.
fn iterates(value: &Expr, name: &str) -> bool {
    let tokens = value.to_token_stream();
    let code = tokens.to_string().replace(char::is_whitespace, "");

    Mentions::of(tokens).contains(name)
        && !code.contains(&format!("{name}["))
        && !ORDER_INDEPENDENT.iter().any(|part| code.contains(part))
}
