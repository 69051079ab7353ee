//! The defaults of `#[once]`. Everything else about it is `#[distributed_lock]`.

use proc_macro2::{Ident, Span};
use syn::{Expr, parse_quote};

use crate::args::Args;
use crate::check::{self, Spec};
use crate::fingerprint::Fingerprint;
use crate::function::{Binding, Function};
use crate::key::Key;
use crate::kind::Kind;
use crate::returning::Shape;
use crate::template::placeholders;
use crate::words::{MODE, Word};

/// Validates the arguments of `#[once]`, after it has added those that the user has left out.
pub(crate) fn check(mut args: Args, function: &Function) -> syn::Result<Spec> {
    reject_conflicts(&mut args);
    let flag = Ident::new("at_most_once", Span::call_site());
    args.names.entry(flag.to_string()).or_insert(Some(flag));
    args.or_default("idempotent", parse_quote!("24h"));
    args.or_default("keep_doubt", parse_quote!("365d"));
    // A blocking call can't be dropped.
    if function.shape != Shape::Blocking {
        args.or_default("on_drop", parse_quote!(finish));
    }
    let mut spec = check::check(args, function, Kind::Once)?;
    if spec.fingerprint.is_none() {
        let parameters = remaining_parameters(function, &spec);
        spec.fingerprint = (!parameters.is_empty()).then_some(Fingerprint::Parameters(parameters));
    }
    Ok(spec)
}

/// Rejects the arguments that conflict with a saved result. The usual errors would name
/// `idempotent`, which the user hasn't written.
fn reject_conflicts(args: &mut Args) {
    let is_read = args
        .value("mode")
        .is_some_and(|mode| MODE.parse(&mode) == Ok(Word::Read));
    let shared = "lets several calls hold the lock at the same time";
    for (name, conflicts, reason) in [
        ("permits", true, shared),
        ("mode", is_read, shared),
        ("min_hold", true, "is needless beside a saved result"),
    ] {
        if conflicts && args.is_present(name) {
            args.reject(
                name,
                format!("this `{name}` {reason}; remove it, or write `#[distributed_lock]`"),
            );
            args.invalidate(name);
        }
    }
}

/// Returns the parameters that aren't skipped, and that are neither a whole placeholder of the key
/// nor the lock manager.
fn remaining_parameters(function: &Function, spec: &Spec) -> Vec<Binding> {
    let mut covered: Vec<&Ident> = spec.skipped.iter().collect();
    covered.extend(spec.manager.as_ref().and_then(variable));
    for key in spec.keys.each() {
        match key {
            Key::Expression(expr) => covered.extend(variable(expr)),
            Key::Template(pieces) => covered.extend(
                placeholders(pieces)
                    // A precision cuts off a part of the value.
                    .filter(|placeholder| !placeholder.format.value().contains('.'))
                    .filter_map(|placeholder| variable(&placeholder.expr)),
            ),
        }
    }
    let mut parameters = function.parameters();
    parameters.retain(|parameter| !covered.contains(&&parameter.name));
    parameters
}

/// Returns the variable if `expr` is nothing but one, or a reference to one.
fn variable(expr: &Expr) -> Option<&Ident> {
    match expr {
        Expr::Path(path) => path.path.get_ident(),
        Expr::Reference(reference) => variable(&reference.expr),
        Expr::Group(group) => variable(&group.expr),
        _ => None,
    }
}
