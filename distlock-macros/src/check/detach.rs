//! Support for `on_drop = finish`.
//!
//! With this option, the function may outlive its caller, so it can't borrow.

use proc_macro2::{Group, Ident, TokenStream, TokenTree};
use quote::ToTokens;

use crate::check::{Spec, borrowing};
use crate::errors::Errors;
use crate::kind::Kind;
use crate::parse::function::Function;
use crate::syntax::returning::Shape;
use crate::syntax::{params, types};

const WHY: &str = "with `on_drop = finish`, the function may outlive its caller, so it can't \
                   borrow";

/// Returns the first `on_drop = finish` among a function's attributes. The option applies to all of
/// the function's locks.
pub(crate) fn requested(spec: &Spec) -> Option<&Ident> {
    spec.all().find_map(|spec| spec.finish_on_drop.as_ref())
}

/// Reports each parameter that visibly borrows, if the function has `on_drop = finish`. Hidden
/// borrows are left to the compiler.
pub(crate) fn check(function: &Function, top: &Spec, errors: &mut Errors) {
    let Some(spec) = top.all().find(|spec| spec.finish_on_drop.is_some()) else {
        return;
    };

    // A function that returns a `'static` future may borrow while it builds the future.
    let output = function.sig.output.to_token_stream().to_string();
    if function.shape != Shape::Async && !output.replace("'static", "").contains('\'') {
        return;
    }

    let or_layer = match spec.kind {
        Kind::Once => {
            ". Alternatively, remove `on_drop` and use `FinishLayer` to run the whole request to \
             completion"
        }
        Kind::Lock => "",
    };

    if borrowing::borrows_receiver(&function.sig) {
        let message = format!("{WHY} `self`; write `self: Arc<Self>`{or_layer}");
        errors.at(&function.sig.receiver(), message);
    }

    for typed in params::typed(&function.sig).filter(|typed| types::borrows(&typed.ty)) {
        let fix = "take an owned value, such as a `String`, a `Vec<T>` or an `Arc<T>`";
        errors.at(&typed.ty, format!("{WHY} this argument; {fix}{or_layer}"));
    }
}

// Input:
//     -> Pin<Box<dyn Future<Output = T> + Send + 'async_trait>>
//
// Output:
//     -> Pin<Box<dyn Future<Output = T> + Send + 'static>>
//
/// Replaces each lifetime with `'static`. This is needed because `#[async_trait]` gives its future
/// a lifetime even if nothing is borrowed.
pub(crate) fn with_static_lifetimes(tokens: TokenStream) -> TokenStream {
    let mut after_quote = false;
    let replace = |token| {
        let is_quote = matches!(&token, TokenTree::Punct(punct) if punct.as_char() == '\'');
        match (std::mem::replace(&mut after_quote, is_quote), token) {
            (true, TokenTree::Ident(name)) => Ident::new("static", name.span()).into(),
            (_, TokenTree::Group(group)) => {
                Group::new(group.delimiter(), with_static_lifetimes(group.stream())).into()
            }
            (_, token) => token,
        }
    };
    tokens.into_iter().map::<TokenTree, _>(replace).collect()
}
