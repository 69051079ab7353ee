//! Moves the function's parameters into the locked body.
//!
//! An async block captures only the variables that it uses, whereas a plain `async fn` owns all of
//! its arguments. The expansion preserves that behavior in three steps:
//!
//! 1. [`name_all`] replaces each pattern in the signature with a name. If the function has a
//!    foreign attribute, [`bind_all`] is used instead, and leaves the patterns in place.
//! 2. [`with_bindings`] lets the key and the options borrow the variables that a pattern binds.
//! 3. [`move_all`] moves each argument into the body, and applies its pattern there.
//!
//! To *touch* a variable means to emit `let _ = &name;`, so that the compiler doesn't report it as
//! unused.

use proc_macro2::{Ident, Span, TokenStream};
use quote::{ToTokens, format_ident, quote};
use syn::spanned::Spanned;
use syn::{Attribute, FnArg, Pat, PatIdent, PatType, Signature, parse_quote};

use crate::syntax::mentions::Mentions;
use crate::syntax::types::last_segment;

/// A parameter other than `self`.
#[derive(Clone)]
pub(crate) struct Param {
    /// The parameter's attributes that also apply to its `let`.
    pub(crate) attrs: Vec<Attribute>,
    /// The name that the signature binds: the user's, or a generated one in place of a pattern.
    pub(crate) ident: Ident,
    /// The pattern that the body binds.
    pat: Pat,
}

/// Returns the parameters other than `self`.
pub(crate) fn typed(sig: &Signature) -> impl Iterator<Item = &PatType> {
    sig.inputs.iter().filter_map(|input| match input {
        FnArg::Typed(typed) => Some(typed),
        FnArg::Receiver(_) => None,
    })
}

// Input:
//     (&mut self, id: u64, mut total: Cents, (from, _): Pair, _: Audit, _log: Log)
//
// Output:
//     (&mut self, id: u64, total: Cents, __distlock_arg3: Pair, __distlock_arg4: Audit, _log: Log)
//
/// Gives every parameter a plain name by which it can be moved, and returns the parameters with
/// their original patterns.
pub(crate) fn name_all(sig: &mut Signature) -> Vec<Param> {
    let mut params = Vec::new();
    for (position, input) in sig.inputs.iter_mut().enumerate() {
        if let FnArg::Typed(typed) = input {
            params.push(name(position, typed));
        }
    }
    params
}

// Input:
//     (Path(id): Path<u64>, Json(Payment { mut cents, .. }): Json<Payment>, _: Audit)
//
// Output, with the parameters `id` and `mut cents`:
//     (
//         Path(id): Path<u64>,
//         #[allow(unused_mut)] Json(Payment { mut cents, .. }): Json<Payment>,
//         ..
//     )
//
/// Leaves the patterns in the signature, and returns each of their bindings as a parameter.
pub(crate) fn bind_all(sig: &mut Signature) -> Vec<Param> {
    let mut params: Vec<Param> = Vec::new();
    for input in &mut sig.inputs {
        let FnArg::Typed(typed) = input else { continue };
        let mut names = certain_bindings(typed);
        let attrs = attributes_of_let(&mut typed.attrs);

        walk(&mut typed.pat, &mut |binding| {
            let mutability = if binding.by_ref.is_some() {
                None
            } else {
                binding.mutability
            };
            // Each alternative of an or-pattern binds the same names, so take each name once.
            if let Some(index) = names.iter().position(|name| *name == binding.ident) {
                let ident = names.remove(index);
                let pat = Pat::Ident(PatIdent {
                    by_ref: None,
                    mutability,
                    subpat: None,
                    ..binding.clone()
                });
                params.push(Param {
                    attrs: attrs.clone(),
                    ident,
                    pat,
                });
            }
        });

        // Silence `unused_mut`, which fires because the body rebinds the variable and mutates only
        // the new binding. We can't just remove `mut` from the pattern, because it can determine
        // whether a binding is a reference.
        if mutable(&params).next().is_some() {
            typed.attrs.push(parse_quote!(#[allow(unused_mut)]));
        }
    }

    params
}

/// Returns whether the pattern leaves part of the argument unmoved, by using `_`, `..` or `ref`.
pub(crate) fn is_partial(pat: &Pat) -> bool {
    let text = pat.to_token_stream().to_string();
    text.contains("..")
        || text
            .split(|c: char| !c.is_alphanumeric() && c != '_')
            .any(|word| word == "_" || word == "ref")
}

/// Replaces the parameter's pattern with a plain name, and returns the parameter.
fn name(position: usize, typed: &mut PatType) -> Param {
    let span = Span::mixed_site().located_at(typed.pat.span());
    let ours = || format_ident!("__distlock_arg{position}", span = span);
    let ident = named(&typed.pat).cloned().unwrap_or_else(ours);
    let attrs = attributes_of_let(&mut typed.attrs);

    let named = Pat::Ident(PatIdent {
        attrs: Vec::new(),
        by_ref: None,
        mutability: None,
        ident: ident.clone(),
        subpat: None,
    });
    let pat = std::mem::replace(&mut *typed.pat, named);
    Param { attrs, ident, pat }
}

/// Returns the parameters after restoring any patterns that `#[async_trait]` moved into the body.
pub(crate) fn with_hidden_patterns(params: &[Param], hidden: &[(Ident, Pat)]) -> Vec<Param> {
    let seen = params.iter().map(|param| {
        let pattern = hidden
            .iter()
            .find(|(name, _)| matches!(&param.pat, Pat::Ident(pat) if pat.ident == *name));
        let pat = pattern.map_or(&param.pat, |(_, pattern)| pattern).clone();
        Param {
            pat,
            ..param.clone()
        }
    });
    seen.collect()
}

/// Returns the name if the pattern is `id`, `mut id` or `_id`. A capitalized name doesn't count: it
/// may be a unit struct, which binds nothing.
fn named(pat: &Pat) -> Option<&Ident> {
    let Pat::Ident(pat) = pat else { return None };
    (!is_capital(&pat.ident) && pat.by_ref.is_none() && pat.subpat.is_none()).then_some(&pat.ident)
}

/// Returns whether a leading `_` marks the name as unused.
fn is_unused(name: &Ident) -> bool {
    name.to_string().starts_with('_')
}

/// Returns the attributes for the parameter's `let`: `#[cfg]` and lint levels. Removes `#[expect]`
/// from the parameter, because the expected lint now fires only at the `let`.
fn attributes_of_let(attrs: &mut Vec<Attribute>) -> Vec<Attribute> {
    let of_let = |attr: &&Attribute| {
        let names = [
            "cfg", "cfg_attr", "allow", "warn", "deny", "forbid", "expect",
        ];
        names.iter().any(|name| attr.path().is_ident(name))
    };

    let copies = attrs.iter().filter(of_let).cloned().collect();
    attrs.retain(|attr| !attr.path().is_ident("expect"));
    copies
}

// Input, with `id` in the key:
//     async fn pay(&self, id: u64, mut total: Cents, (from, _): Pair, _: Audit, _log: Log)
//
// Output:
//     let _ = &self;
//     let id = id;
//     let _ = &id;
//     let mut total = total;
//     let __distlock_arg3 = __distlock_arg3;
//     let (from, _) = __distlock_arg3;
//     let __distlock_arg4 = __distlock_arg4;
//     let _log = { #[allow(clippy::used_underscore_binding)] _log };
//
/// Generates the statements that move all parameters into the block, whole and in order, as rustc
/// does for an async function. As a result, they are dropped in the same order as in the plain
/// function, and before the lock is released.
///
/// Each parameter in `mentions` is touched, because the attribute uses it.
pub(crate) fn move_all(sig: &Signature, params: &[Param], mentions: &Mentions) -> TokenStream {
    // `self` can't be rebound, so mention it to make the block capture it. Captures are dropped
    // after local variables, which matches when a plain function drops `self`.
    let receiver = sig.receiver().map(|receiver| receiver.self_token);
    let receiver = receiver.map(|this| quote!(let _ = &#this;));

    let moves = params.iter().map(|param| move_one(param, mentions));
    quote!(#receiver #(#moves)*)
}

/// Generates the statements that move one parameter into the block.
fn move_one(param: &Param, mentions: &Mentions) -> TokenStream {
    let Param { attrs, ident, pat } = param;
    let attrs = quote!(#(#attrs)*);

    if let Some(name) = named(pat) {
        if is_unused(name) {
            // We rebind `_name` just as rustc does in an async function, but that triggers two
            // Clippy lints. The `allow` silences the lint about using a name that starts with `_`,
            // and the braces silence the lint about a lone `let _name = value`.
            let value = quote_mixed!({ #[allow(clippy::used_underscore_binding)] #ident });
            return quote_mixed!(#attrs let #pat = #value;);
        }

        let touched = mentions
            .contains(&name.to_string())
            .then(|| quote_mixed!(#attrs let _ = &#name;));
        return quote_mixed!(#attrs let #pat = #ident; #touched);
    }

    // Move the whole argument first, so that the block also owns what the pattern leaves unbound.
    let mutable = borrows_mutably(pat).then(|| quote_mixed!(mut));
    // Leave `#[expect]` off this statement, because the expected lint only fires on the pattern.
    let kept = param
        .attrs
        .iter()
        .filter(|attr| !attr.path().is_ident("expect"));
    let whole = quote_mixed!(#(#kept)* let #mutable #ident = #ident;);

    let bound = match pat {
        Pat::Wild(_) => None,
        pat => Some(quote_mixed!(#attrs let #pat = #ident;)),
    };

    let names = bindings(pat);
    let touched = without_underscore(&names).filter(|name| mentions.contains(&name.to_string()));
    quote_mixed!(#whole #bound #(#attrs let _ = &#touched;)*)
}

/// Returns the names of the parameters that are declared as `mut name`.
pub(crate) fn mutable(params: &[Param]) -> impl Iterator<Item = &Ident> {
    let is_mutable = |pat: &&Pat| matches!(pat, Pat::Ident(pat) if pat.mutability.is_some());
    params
        .iter()
        .map(|param| &param.pat)
        .filter(is_mutable)
        .filter_map(named)
}

/// Returns whether the pattern has a `ref mut`.
pub(crate) fn borrows_mutably(pat: &Pat) -> bool {
    let mut found = false;
    walk(&mut pat.clone(), &mut |binding| {
        found |= binding.by_ref.is_some() && binding.mutability.is_some();
    });
    found
}

// Input:
//     { let __distlock_key = KEY; Call::new(manager(), __distlock_key, ..) }
//
// Output:
//     loop {
//         match __distlock_arg3 {
//             (from, _) if { if true { let _ = &from; break { .. } } false } => loop {},
//             _ => {}
//         }
//     }
//
/// Wraps `value` so that it can use the bindings of the parameters' patterns, without moving them.
///
/// `value` is evaluated in a match guard, which sees the bindings with their own types and moves
/// nothing. The guard always breaks out of the loop, so the arm is never entered. `if true` keeps
/// the compiler from reporting unreachable code. Only patterns that `mentions` uses are matched.
pub(crate) fn with_bindings(
    value: TokenStream,
    params: &[Param],
    mentions: &Mentions,
) -> TokenStream {
    params.iter().rev().fold(value, |value, param| {
        if !is_pattern_used(param, mentions) {
            return value;
        }

        let names = bindings(&param.pat);
        let ident = &param.ident;
        let touched = without_underscore(&names);

        let mut pat = param.pat.clone();
        // An or-pattern needs parentheses as a parameter, but they are redundant in a match arm.
        while let Pat::Paren(paren) = pat {
            pat = *paren.pat;
        }
        walk(&mut pat, &mut |binding| binding.mutability = None);

        quote! {
            loop {
                match #ident {
                    #pat if { if true { #(let _ = &#touched;)* break #value } false } => loop {},
                    _ => {}
                }
            }
        }
    })
}

/// Returns whether [`with_bindings`] would wrap anything.
pub(crate) fn needs_bindings(params: &[Param], mentions: &Mentions) -> bool {
    params.iter().any(|param| is_pattern_used(param, mentions))
}

/// Returns whether the parameter is a pattern with a binding that `mentions` contains.
fn is_pattern_used(param: &Param, mentions: &Mentions) -> bool {
    named(&param.pat).is_none()
        && bindings(&param.pat)
            .iter()
            .any(|name| mentions.contains(&name.to_string()))
}

/// Returns the names that the compiler could report as unused, which are those without a leading
/// `_`. We must not emit `let _ = &_name;` for the rest, because Clippy would warn about it.
pub(crate) fn without_underscore(names: &[Ident]) -> impl Iterator<Item = &Ident> {
    names.iter().filter(|name| !is_unused(name))
}

/// Returns the names that a pattern binds. This includes unqualified constants and unit structs,
/// because a macro can't tell them apart from variables.
pub(crate) fn bindings(pat: &Pat) -> Vec<Ident> {
    let mut names: Vec<Ident> = Vec::new();
    walk(&mut pat.clone(), &mut |binding| {
        // Each alternative of an or-pattern binds the same names.
        if !names.contains(&binding.ident) {
            names.push(binding.ident.clone());
        }
    });
    names
}

/// Returns the names that a parameter certainly binds. A capitalized name is assumed to be a unit
/// struct or a constant, unless it is the whole pattern and differs from the type's name.
pub(crate) fn certain_bindings(typed: &PatType) -> Vec<Ident> {
    let mut names = bindings(&typed.pat);
    let alone = matches!(&*typed.pat, Pat::Ident(pat) if pat.subpat.is_none());
    let ty = last_segment(&typed.ty).map(|last| &last.ident);
    names.retain(|name| !is_capital(name) || (alone && ty != Some(name)));
    names
}

pub(crate) fn is_capital(name: &Ident) -> bool {
    name.to_string().starts_with(char::is_uppercase)
}

/// Calls `visit` for each identifier pattern in `pat`.
fn walk(pat: &mut Pat, visit: &mut dyn FnMut(&mut PatIdent)) {
    let mut inner: Vec<&mut Pat> = match pat {
        Pat::Ident(binding) => {
            visit(binding);
            binding
                .subpat
                .iter_mut()
                .map(|(_, pat)| &mut **pat)
                .collect()
        }
        Pat::Or(pat) => pat.cases.iter_mut().collect(),
        Pat::Paren(pat) => vec![&mut *pat.pat],
        Pat::Reference(pat) => vec![&mut *pat.pat],
        Pat::Slice(pat) => pat.elems.iter_mut().collect(),
        Pat::Struct(pat) => pat.fields.iter_mut().map(|field| &mut *field.pat).collect(),
        Pat::Tuple(pat) => pat.elems.iter_mut().collect(),
        Pat::TupleStruct(pat) => pat.elems.iter_mut().collect(),
        _ => Vec::new(),
    };

    for pat in &mut inner {
        walk(pat, visit);
    }
}
