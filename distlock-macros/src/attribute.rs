//! Drives the expansion of `#[distributed_lock]` and `#[once]`.

use proc_macro2::{Ident, Span, TokenStream, TokenTree};
use quote::{ToTokens, quote};
use syn::{Attribute, Meta, Path};

use crate::check::{self, Spec, blocking, detach, once, parameters, rules};
use crate::editor;
use crate::errors::Errors;
use crate::expand;
use crate::expand::neighbours;
use crate::kind::Kind;
use crate::parse::args::Args;
use crate::parse::function::{self, Function, is_called};

/// A lock attribute below the one that is being expanded.
pub(crate) struct Lower {
    pub(crate) kind: Kind,
    path: Path,
    pub(crate) args: TokenStream,
}

/// Expands an attribute. If there is an error, the item is still emitted, so that calls to it don't
/// cause more errors.
pub(crate) fn attribute(kind: Kind, args: TokenStream, item: TokenStream) -> TokenStream {
    let failed =
        |error: syn::Error, item| error.into_compile_error().into_iter().chain(item).collect();
    let mut function: Function = match syn::parse2(item.clone()) {
        Ok(function) => function,
        Err(error) => return failed(function::mocked(&item).unwrap_or(error), item),
    };
    let lower = take_locks(&mut function);
    let mut errors = Errors::default();

    if editor::is_rust_analyzer() {
        // In rust-analyzer, any lock attributes below this one stay on the item and report their
        // own errors, so check only this attribute. The rules need to see all attributes, so they
        // are left to the compiler.
        let spec = check_all(kind, args.clone(), Vec::new(), &function, &mut errors);
        check_signature(&function, spec.as_ref(), &mut errors);
        let error = errors.or(()).err();
        return editor::expand(editor::Attribute::Lock(kind), args, &item, error);
    }

    // Choose the item to emit if it can't be locked. Leave out any lock attributes below this one,
    // because `check_all` checks them too, and their errors would be reported twice.
    let kept = if lower.is_empty() {
        item.clone()
    } else {
        function.to_token_stream()
    };
    let imports = use_imports(&lower, kind);

    let mut spec = check_all(kind, args.clone(), lower, &function, &mut errors);
    let is_lockable = check_signature(&function, spec.as_ref(), &mut errors);
    if let Some(spec) = &mut spec {
        parameters::check(&function, spec, &mut errors);
        spec.needlessly_allowed = rules::check(&function, spec, &mut errors);
    }

    // Lock the function despite any other errors, because its body may use variables such as
    // `lease`, and because the compiler can then report mistakes in its types too.
    let errors = errors.into_items();
    let Some(spec) = spec.filter(|_| is_lockable) else {
        return quote!(#errors #kept);
    };

    let krate = &spec.krate;
    let name = Ident::new(kind.name(), Span::call_site());
    let is_needed =
        |function: &_, instrument: &_| neighbours::must_come_first(function, instrument, &spec);

    // After a reordering, this macro is invoked again, and reports the errors then.
    neighbours::reordered(item, quote!(#krate::#name), args, is_needed).unwrap_or_else(|| {
        let locked = expand::expand(function, &spec, &imports);
        quote!(#errors #locked)
    })
}

/// Removes the remaining lock attributes from a function, and returns them.
///
/// If they were left in place, each would be expanded after this one and wrap it, so the last one
/// written would become the outermost lock.
pub(crate) fn take_locks(function: &mut Function) -> Vec<Lower> {
    let mut locks = Vec::new();
    function.attrs.retain(|attr| {
        let kind = kind_of(attr);
        locks.extend(kind.map(|kind| Lower {
            kind,
            path: attr.path().clone(),
            args: arguments(attr),
        }));
        kind.is_none()
    });

    locks
}

/// Returns which of our attributes `attr` is, if any.
fn kind_of(attr: &Attribute) -> Option<Kind> {
    if is_called(attr, Kind::Lock.name()) {
        return Some(Kind::Lock);
    }

    // The `cached` crate also has a `#[once]`, but it takes no key. Only treat `#[once]` as ours if
    // it has a key.
    let is_key = |token| matches!(token, TokenTree::Ident(it) if it == "key" || it == "keys");
    let has_key = arguments(attr).into_iter().any(is_key);
    (is_called(attr, Kind::Once.name()) && has_key).then_some(Kind::Once)
}

/// Generates a `use` statement for each lower attribute whose kind differs from `top`. We remove
/// those attributes before the compiler sees them, so it would otherwise report their imports as
/// unused.
fn use_imports(lower: &[Lower], top: Kind) -> TokenStream {
    let others = lower.iter().filter(|lower| lower.kind != top);
    let names = others.filter_map(|lower| lower.path.get_ident());
    quote_mixed!(#(#[allow(unused_imports)] use #names as _;)*)
}

fn arguments(attr: &Attribute) -> TokenStream {
    match &attr.meta {
        Meta::List(list) => list.tokens.clone(),
        Meta::NameValue(pair) => pair.value.to_token_stream(),
        Meta::Path(_) => TokenStream::new(),
    }
}

/// Checks this attribute and the `lower` ones on the same function, and merges them into one
/// `Spec`. Returns `None` if a mistake hides what any of them means.
fn check_all(
    kind: Kind,
    args: TokenStream,
    lower: Vec<Lower>,
    function: &Function,
    errors: &mut Errors,
) -> Option<Spec> {
    let top = check_one(kind, args, function, errors);
    let lower: Vec<_> = lower
        .into_iter()
        .map(|Lower { kind, args, .. }| check_one(kind, args, function, errors))
        .collect();

    Some(Spec {
        lower: lower.into_iter().collect::<Option<_>>()?,
        ..top?
    })
}

fn check_one(
    kind: Kind,
    args: TokenStream,
    function: &Function,
    errors: &mut Errors,
) -> Option<Spec> {
    let mut args = Args::read(args);
    blocking::check(&mut args, function, kind);
    match kind {
        Kind::Lock => check::check(args, function, kind, errors),
        Kind::Once => once::check(args, function, errors),
    }
}

/// Checks that the function's types and variables suit its attributes, and returns whether they do.
fn check_signature(function: &Function, top: Option<&Spec>, errors: &mut Errors) -> bool {
    let earlier = errors.count();
    check::returned(function, errors);
    if let Some(top) = top {
        check::bindings(top.all(), None, errors);
        detach::check(function, top, errors);
    }

    errors.count() == earlier
}
