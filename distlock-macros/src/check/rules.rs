//! Rejects functions whose arguments are valid, but which would return a wrong result.
//!
//! A macro sees neither types nor callers, so each rule is a guess, and `allow(rule)` overrides it.
//! A rule must not reject an ordinary, correct function. `rules/tests.rs` lists functions on both
//! sides of each rule.

mod transactions;
mod recurring;
mod key_order;
mod fresh_values;
mod managers;
mod waiting;

use proc_macro2::{Ident, Span};
use syn::{Attribute, Error};

use crate::check::Spec;
use crate::errors::Errors;
use crate::parse::args::Args;
use crate::parse::function::Function;
use crate::parse::suggest;

/// A function that finds the violations of one rule.
type Find = fn(Subject<'_>) -> Vec<Violation>;

/// The rules for an attribute that saves the function's result.
const OF_RESULTS: &[(&str, Find)] = &[
    ("result_survives_rollback", transactions::unsaved_result),
    ("recovery_survives_rollback", transactions::unsaved_recovery),
    ("job_is_replayed", recurring::replayed_job),
    ("first_key_may_vary", key_order::unordered_list),
    ("key_is_unordered", key_order::unordered_parameter),
    ("key_differs_in_each_call", fresh_values::in_keys),
    ("manager_is_missing", managers::missing),
];

/// The rules for any attribute.
const OF_LOCKS: &[(&str, Find)] = &[
    ("lock_is_released_before_commit", transactions::unheld_lock),
    ("retry_overrides_wait", waiting::cut_short),
];

/// The attribute that a rule examines.
#[derive(Clone, Copy)]
struct Subject<'a> {
    function: &'a Function,
    spec: &'a Spec,
    /// The function's top attribute, which may be `spec` itself.
    top: &'a Spec,
}

/// A place that breaks a rule.
struct Violation {
    place: Span,
    /// The harm and its fix, followed by the start of a sentence such as "If this is intended".
    /// [`check`] completes that sentence with the confirmation.
    message: String,
    /// The `#[cfg]` attributes of the parameter that breaks the rule.
    conditions: Vec<Attribute>,
}

impl Violation {
    fn at(place: Span, message: impl Into<String>) -> Violation {
        Violation {
            place,
            message: message.into(),
            conditions: Vec::new(),
        }
    }

    /// Limits the violation to the builds in which `conditions` hold.
    fn only_if(self, conditions: Vec<Attribute>) -> Violation {
        Violation { conditions, ..self }
    }
}

/// Applies the rules to each attribute of a function. Returns the names in `allow(..)` that confirm
/// nothing.
pub(crate) fn check(function: &Function, top: &Spec, errors: &mut Errors) -> Vec<Ident> {
    let mut needless = Vec::new();
    for spec in top.all() {
        let of_results = if spec.is_idempotent() {
            OF_RESULTS
        } else {
            &[]
        };

        let mut broken = Vec::new();
        for (rule, find) in of_results.iter().chain(OF_LOCKS) {
            let subject = Subject {
                function,
                spec,
                top,
            };
            for violation in find(subject) {
                broken.push(rule);
                if !spec.allowed.iter().any(|name| name == rule) {
                    report(violation, rule, spec, errors);
                }
            }
        }

        let is_needless = |name: &&Ident| !broken.iter().any(|rule| name == rule);
        needless.extend(spec.allowed.iter().filter(is_needless).cloned());
    }

    needless
}

fn report(violation: Violation, rule: &str, spec: &Spec, errors: &mut Errors) {
    let Violation {
        place,
        message,
        conditions,
    } = violation;

    let attribute = spec.kind.name();
    let message = format!("{message}, add `allow({rule})` inside `#[{attribute}(..)]`");
    errors.push_if(&conditions, Error::new(place, message));
}

pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    OF_RESULTS.iter().chain(OF_LOCKS).map(|(name, _)| *name)
}

/// Checks the names in `allow(..)`, and returns them.
pub(crate) fn allowed(args: &mut Args) -> Vec<Ident> {
    let allowed = std::mem::take(&mut args.allowed);
    for name in allowed.iter().filter(|it| !names().any(|rule| *it == rule)) {
        let advice = if let Some(meant) = suggest::nearest(&name.to_string(), names()) {
            format!("did you mean `{meant}`?")
        } else {
            let rules: Vec<_> = names().map(|rule| format!("`{rule}`")).collect();
            format!("expected one of {}", rules.join(", "))
        };

        let message = format!("unknown rule `{name}` in `allow(..)`; {advice}");
        args.errors.at(name, message);
    }

    allowed
}

#[cfg(all(test, feature = "idempotent"))]
pub(super) mod tests;
