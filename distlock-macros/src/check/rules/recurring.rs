//! Finds a scheduled job whose runs would all receive the first run's result.

use proc_macro2::TokenTree;
use syn::Attribute;

use super::fresh_values::names_period;
use super::{Subject, Violation};
use crate::check::key::Keys;
use crate::parse::function::is_called;
use crate::syntax::mentions::flat;

const MESSAGE: &str = "the attribute above this one saves the first run's result, so later runs of \
    the job would succeed without doing anything. A job already runs once for each due time, so \
    remove that attribute, or call a separate `#[once]` function whose key names the period. After \
    either change, the next run does its work even if an earlier result is still saved. If you do \
    want to skip the later runs";

pub(super) fn replayed_job(Subject { function, spec, .. }: Subject<'_>) -> Vec<Violation> {
    let schedules = function
        .attrs
        .iter()
        .filter(|it| is_called(it, "scheduled"));
    schedules
        .filter(|schedule| {
            !uses_due_time(&spec.keys, schedule) && !names_period(spec.keys.tokens())
        })
        .filter_map(|schedule| schedule.path().segments.last())
        .map(|name| Violation::at(name.ident.span(), MESSAGE))
        .collect()
}

/// Returns whether the keys use the variable that the schedule's `due = ..` declares.
fn uses_due_time(keys: &Keys, schedule: &Attribute) -> bool {
    let Ok(arguments) = schedule.meta.require_list() else {
        return false;
    };

    let tokens = flat(arguments.tokens.clone());
    tokens.windows(3).any(|tokens| match tokens {
        [TokenTree::Ident(name), _, TokenTree::Ident(variable)] => {
            name == "due" && keys.mentions().contains(&variable.to_string())
        }
        _ => false,
    })
}
