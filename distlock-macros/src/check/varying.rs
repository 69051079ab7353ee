//! Determines whether a key varies between calls.
//!
//! A key that never varies is usually a mistake, so it requires the `global` flag.

use quote::ToTokens;
use syn::{Expr, Pat, PatType, Type};

use crate::parse::function::Function;
use crate::syntax::mentions::Mentions;
use crate::syntax::params;
use crate::syntax::types::bare;

/// How much a key varies, from least to most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Varying {
    /// All calls have the same key.
    Never,
    /// The key names only `self`, so all calls on one object have the same key.
    ByObject,
    /// The key names a parameter.
    ByCall,
}

impl Varying {
    pub(crate) fn of(key: &Expr, function: &Function) -> Self {
        let mut mentions = Mentions::default();
        mentions.add_strict(key.to_token_stream());

        if function.names().iter().any(|name| mentions.contains(name)) {
            Self::ByCall
        } else if mentions.contains("self") {
            Self::ByObject
        } else {
            Self::Never
        }
    }

    /// Returns an error message if the key varies too little to be used without `global`.
    pub(crate) fn error(self, function: &Function, has_result: bool) -> Option<String> {
        let shared = match self {
            Self::Never if function.has_params() => {
                "doesn't use any of the function's parameters, so all calls"
            }
            // Reject a key that uses only `self` if some parameter looks like an ID. Without such a
            // parameter, the user probably does mean to lock the whole object.
            Self::ByObject if likely_id(function).is_some() => {
                "only uses `self`, so all calls on the same object"
            }
            _ => return None,
        };

        // Don't suggest a parameter. With the wrong one, such as the buyer's ID instead of the
        // item's, the lock would protect nothing.
        Some(if has_result {
            format!(
                "the key {shared} would share one lock and one saved result; include the \
                 parameter that identifies the work, as in `\"order:<id>\"`. Add `global` only if \
                 later calls should return the first call's result instead of running"
            )
        } else {
            format!(
                "the key {shared} would share one lock; include the parameter that identifies \
                 what you are protecting, as in `\"order:<id>\"`, or add `global` if this is \
                 intended"
            )
        })
    }
}

/// Returns a parameter whose name or type looks like an ID.
fn likely_id(function: &Function) -> Option<String> {
    let by_name = function
        .names()
        .into_iter()
        .find(|name| name == "id" || name.ends_with("_id"));
    by_name.or_else(|| params::typed(&function.sig).find_map(by_type))
}

fn by_type(typed: &PatType) -> Option<String> {
    let Pat::Ident(pat) = &*typed.pat else {
        return None;
    };
    let name = pat.ident.to_string();
    (is_id(&typed.ty) && !name.starts_with('_')).then_some(name)
}

fn is_id(ty: &Type) -> bool {
    match bare(ty) {
        Type::Reference(reference) => is_id(&reference.elem),
        Type::Path(ty) => ty.path.segments.last().is_some_and(|last| {
            let name = last.ident.to_string();
            name == "Uuid" || name.ends_with("Id")
        }),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use quote::quote;

    use super::likely_id;

    #[test]
    fn a_parameter_that_looks_like_an_id_is_detected() -> syn::Result<()> {
        let table = [
            (quote!(pool: &Pool, id: Key), Some("id")),
            (quote!(amount: u64, order_id: u64), Some("order_id")),
            (
                quote!(State(app): State<App>, Path(id): Path<Key>),
                Some("id"),
            ),
            (quote!(pool: &Pool, amount: u64), None),
            (quote!(client: Client, name: &'a str), None),
            (quote!(client: Client, order: uuid::Uuid), Some("order")),
            (quote!(client: Client, order: &OrderId), Some("order")),
            (
                quote!(&self, pool: &Pool, order: Order, _day: u8, fast: bool),
                None,
            ),
        ];
        for (params, name) in table {
            let function = syn::parse2(quote!(async fn pay(#params) {}))?;
            assert_eq!(likely_id(&function).as_deref(), name, "`{params}`");
        }
        Ok(())
    }
}
