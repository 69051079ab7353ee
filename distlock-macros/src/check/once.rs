//! The defaults of `#[once]`. In every other respect, it behaves like `#[distributed_lock]`.

use proc_macro2::{Ident, Span};
use syn::ext::IdentExt;
use syn::{Expr, parse_quote};

use crate::check::fingerprint::{Comparison, Fingerprint, Parameter};
use crate::check::key::Key;
use crate::check::{self, Spec, borrowing, options};
use crate::errors::Errors;
use crate::kind::Kind;
use crate::parse::args::Args;
use crate::parse::function::{Binding, Function};
use crate::parse::template::placeholders;
use crate::parse::words::{MODE, Word};
use crate::syntax::returning::Shape;
use crate::syntax::{naming, types, usage};

const MISSING_WINDOW: &str = "`#[once]` needs `idempotent`, which sets how long the result is kept \
    before the same key can run the function again. Choose a time that covers the latest possible \
    retry, as in `idempotent = \"30d\"`, and put the period in the key of recurring work, as in \
    `key = \"digest:<user>:<day>\"`";

/// Fills in the defaults of `#[once]`, and then validates its arguments.
pub(crate) fn check(mut args: Args, function: &Function, errors: &mut Errors) -> Option<Spec> {
    reject_conflicts(&mut args);

    // Continue with any window, so that the other mistakes are reported too.
    if !args.is_present("idempotent") {
        errors.missing(MISSING_WINDOW);
        args.or_default("idempotent", parse_quote!("1s"));
    }

    let flag = Ident::new("at_most_once", Span::call_site());
    args.names.entry(flag.to_string()).or_insert(Some(flag));
    args.or_default("keep_doubt", parse_quote!("365d"));

    // Default to `on_drop = finish`, with two exceptions. A blocking call can't be dropped. A call
    // that borrows can't outlive its caller, so only an enclosing future can finish it.
    let should_finish = function.shape != Shape::Blocking && !args.is_present("on_drop");
    let relies_on_caller = should_finish && borrowing::borrows(function);
    if should_finish && !relies_on_caller {
        args.or_default("on_drop", parse_quote!(finish));
    }

    let mut spec = check::check(args, function, Kind::Once, errors)?;
    spec.relies_on_caller = relies_on_caller;
    if spec.fingerprint.is_none() {
        spec.fingerprint = Some(Fingerprint::Parameters(parameters(function, &spec)));
    }

    Some(spec)
}

/// Rejects the arguments that conflict with a saved result. `#[once]` needs its own messages,
/// because the usual ones suggest that `idempotent` could be left out.
fn reject_conflicts(args: &mut Args) {
    let is_read = args
        .value("mode")
        .is_some_and(|mode| MODE.parse(&mode) == Ok(Word::Read));
    let has_permits = args.is_present("permits");

    for (name, conflicts, setting) in [
        ("permits", true, "permits"),
        ("mode", is_read, "mode = read"),
        ("min_hold", true, "min_hold"),
    ] {
        if conflicts && args.is_present(name) {
            let advice = options::conflict_advice(setting, has_permits);
            args.reject(
                name,
                format!("`#[once]` doesn't support `{setting}`; {advice}"),
            );
            args.invalidate(name);
        }
    }
}

/// Decides how the default fingerprint compares each parameter.
fn parameters(function: &Function, spec: &Spec) -> Vec<Parameter> {
    let manager = spec.manager.as_ref().and_then(variable);
    let in_key = whole_placeholders(spec);
    let parameter = |(index, binding): (usize, Binding)| {
        // A macro can generate several parameters with the same name, which differ only in their
        // hygiene. Append the position to make the saved names unique.
        let mut name = binding.name.unraw().to_string();
        if function.is_ambiguous(&binding.name.to_string()) {
            name = format!("{name}#{index}");
        }

        let ty = binding.ty.as_ref();
        let comparison = if spec.skipped.contains(&binding.name) {
            Comparison::Skipped
        } else if manager == Some(&binding.name) {
            Comparison::Needless
        } else if !in_key.contains(&&binding.name) {
            Comparison::Required
        } else if ty.is_some_and(types::is_displayed_whole) {
            Comparison::Needless
        } else if ty.is_some_and(types::is_plain_value) {
            Comparison::IdInKey
        } else if reads_amount(function, &binding.name) {
            Comparison::AmountInKey
        } else {
            Comparison::InKey
        };

        Parameter {
            binding,
            name,
            comparison,
        }
    };

    let bindings = function.parameters().into_iter();
    bindings.enumerate().map(parameter).collect()
}

/// Returns whether the body reads a field of the parameter such as `order.cents`.
fn reads_amount(function: &Function, parameter: &Ident) -> bool {
    let fields = usage::fields(&parameter.to_string(), function.body.clone());
    fields.iter().any(|field| naming::is_amount(field))
}

/// Returns the variables that make up an entire key or placeholder, as `id` does in `"order:<id>"`.
pub(super) fn whole_placeholders(spec: &Spec) -> Vec<&Ident> {
    let mut variables = Vec::new();
    for key in spec.keys.each() {
        match key {
            Key::Expression(expr) => variables.extend(variable(expr)),
            Key::Template(pieces) => variables.extend(
                placeholders(pieces)
                    // Skip formats such as `{:.3}`, which may leave part of the value out of the
                    // key.
                    .filter(|placeholder| !placeholder.format.value().contains('.'))
                    .filter_map(|placeholder| variable(&placeholder.expr)),
            ),
        }
    }
    variables
}

/// Returns the variable's name if `expr` is a plain variable or a reference to a variable.
pub(super) fn variable(expr: &Expr) -> Option<&Ident> {
    match expr {
        Expr::Path(path) => path.path.get_ident(),
        Expr::Reference(reference) => variable(&reference.expr),
        Expr::Group(group) => variable(&group.expr),
        _ => None,
    }
}
