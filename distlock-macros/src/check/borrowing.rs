//! Determines whether a function borrows, in which case its future can't outlive its caller.
//!
//! A macro sees only how a signature is written, so the answer is `true` only if the signature
//! visibly contains a borrow. A bound that we can't see, such as `trait Provider: 'static`, may
//! make the future `'static`. In that case, the function is assumed not to borrow, and the compiler
//! verifies that assumption.

use proc_macro2::{Ident, TokenStream, TokenTree};
use quote::ToTokens;
use syn::{GenericArgument, Signature, Type, TypeParamBound, WherePredicate};

use crate::parse::function::Function;
use crate::syntax::{params, returning, types};

/// Well-known traits that don't have `'static` as a supertrait.
const TRAITS_WITHOUT_STATIC: &[&str] = &[
    "AsMut",
    "AsRef",
    "AsyncFn",
    "AsyncFnMut",
    "AsyncFnOnce",
    "Borrow",
    "Clone",
    "Copy",
    "Debug",
    "Default",
    "Deref",
    "DerefMut",
    "DeserializeOwned",
    "Display",
    "Eq",
    "Fn",
    "FnMut",
    "FnOnce",
    "From",
    "Future",
    "Hash",
    "Into",
    "IntoIterator",
    "Iterator",
    "Ord",
    "PartialEq",
    "PartialOrd",
    "Send",
    "Serialize",
    "Sized",
    "Sync",
    "ToString",
    "TryFrom",
    "TryInto",
    "Unpin",
];

/// Returns whether the function's future borrows, or is generic over a type that might borrow.
pub(crate) fn borrows(function: &Function) -> bool {
    // Check the parameters even if the function returns a future. That future isn't created until
    // the at-most-once gate has run, so the call has to hold all parameters until then.
    let sig = &function.sig;
    borrows_receiver(sig)
        || params::typed(sig).any(|typed| may_borrow(&typed.ty, sig))
        || returning::output(sig).is_some_and(|output| has_open_generic(output, sig))
}

/// Returns whether the function takes `self` by reference.
pub(crate) fn borrows_receiver(sig: &Signature) -> bool {
    let receiver = sig.receiver();
    receiver.to_token_stream().to_string().contains('&') && !has_static(&receiver)
}

/// Returns whether a parameter's type is a borrow, or is allowed to be one.
fn may_borrow(ty: &Type, sig: &Signature) -> bool {
    let has_open_bounds = types::parts(ty).iter().any(|part| match part {
        Type::TraitObject(object) => object.bounds.iter().any(is_short_lifetime),
        Type::ImplTrait(opaque) => opaque.bounds.iter().all(allows_a_borrow) && !has_static(ty),
        _ => false,
    });
    types::borrows(ty) || has_open_bounds || has_open_generic(ty, sig)
}

/// Returns whether `ty` contains a type parameter that is allowed to be a borrow.
fn has_open_generic(ty: &Type, sig: &Signature) -> bool {
    types::parts(ty).iter().any(|part| match part {
        Type::Path(part) => {
            let name = part.path.get_ident();
            name.is_some_and(|name| is_open_generic(name, sig))
        }
        _ => false,
    })
}

/// Returns whether `name` is a type parameter of the function whose bounds all allow a borrow.
fn is_open_generic(name: &Ident, sig: &Signature) -> bool {
    let generics = &sig.generics;
    let Some(declared) = generics.type_params().find(|param| param.ident == *name) else {
        return false;
    };

    // A parameter such as `&'static T` implies `T: 'static`.
    let mut types = params::typed(sig).map(|typed| &typed.ty);
    if types.any(|ty| has_static(ty) && has_ident(ty.to_token_stream(), name)) {
        return false;
    }

    let mut bounds = Vec::from_iter(&declared.bounds);
    for predicate in generics.where_clause.iter().flat_map(|it| &it.predicates) {
        // Include bounds on types such as `Box<T>` or `T::Item`, which may also constrain `T`.
        if let WherePredicate::Type(predicate) = predicate
            && has_ident(predicate.bounded_ty.to_token_stream(), name)
        {
            bounds.extend(&predicate.bounds);
        }
    }

    bounds.into_iter().all(allows_a_borrow)
}

/// Returns whether a bound certainly doesn't imply `'static`.
fn allows_a_borrow(bound: &TypeParamBound) -> bool {
    let TypeParamBound::Trait(bound) = bound else {
        return is_short_lifetime(bound);
    };
    let Some(last) = bound.path.segments.last() else {
        return false;
    };

    // A trait with a lifetime argument, such as sqlx's `Executor<'_>`, is meant to be implemented
    // for references. A `for<'a>` lifetime says nothing about the type, so it is ignored.
    let is_for_references = bound.lifetimes.is_none()
        && types::arguments(last).any(
            |argument| matches!(argument, GenericArgument::Lifetime(it) if it.ident != "static"),
        );
    is_for_references || TRAITS_WITHOUT_STATIC.iter().any(|name| last.ident == name)
}

fn is_short_lifetime(bound: &TypeParamBound) -> bool {
    matches!(bound, TypeParamBound::Lifetime(it) if it.ident != "static")
}

fn has_static(syntax: &impl ToTokens) -> bool {
    syntax.to_token_stream().to_string().contains("'static")
}

fn has_ident(tokens: TokenStream, name: &Ident) -> bool {
    tokens.into_iter().any(|token| match token {
        TokenTree::Ident(found) => found == *name,
        TokenTree::Group(group) => has_ident(group.stream(), name),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::borrows;

    fn check(is_borrowing: bool, functions: &[&str]) -> syn::Result<()> {
        for code in functions {
            assert_eq!(borrows(&syn::parse_str(code)?), is_borrowing, "{code}");
        }
        Ok(())
    }

    #[test]
    fn borrows_in_the_signature_are_detected() -> syn::Result<()> {
        let functions = [
            "async fn f(&self) {}",
            "async fn f(self: Pin<&mut Self>) {}",
            "async fn f(id: Option<&str>) {}",
            "async fn f(tx: Transaction<'_>) {}",
            "async fn f(provider: Box<dyn Provider + '_>) {}",
            "async fn f(id: impl Into<String> + Send) {}",
            "async fn f(db: impl PgExecutor<'_>) {}",
            "async fn f<'e, E>(db: E) where E: Executor<'e> {}",
            "async fn f<T: Serialize + Send>(items: Vec<T>) {}",
            "async fn f<T: Serialize + DeserializeOwned>(id: u64) -> Result<T, Error> {}",
            "fn f<'a, T: Serialize + 'a>(item: T) -> BoxFuture<'a, ()> {}",
            "fn f(&self) -> impl Future<Output = ()> {}",
        ];
        check(true, &functions)
    }

    #[test]
    fn a_future_that_may_be_static_is_treated_as_owning() -> syn::Result<()> {
        let functions = [
            "async fn f(self: Arc<Self>, id: u64) {}",
            "async fn f(&'static self, id: &'static str) {}",
            "async fn f(provider: Arc<dyn Provider>, log: Box<dyn Fn(&str) + Send>) {}",
            "async fn f(provider: impl Provider + Send) {}",
            "async fn f(id: impl Into<String> + Send + 'static) {}",
            "async fn f<T: Serialize>(plan: &'static T, other: T) {}",
            "async fn f(log: &'static (impl Fn() + Sync)) {}",
            "async fn f<P: Provider>(provider: P) {}",
            "async fn f<T: Serialize>(item: T) where T: 'static {}",
            "async fn f<T: Send>(item: T) where Box<T>: Provider {}",
            "async fn f<T: for<'r> Row<'r>>(row: T) {}",
            "async fn f<T: Default>(id: u64) {}",
            "fn f<'a>(self: Arc<Self>) -> BoxFuture<'a, ()> where Self: 'a {}",
        ];
        check(false, &functions)
    }
}
