//! Finds the keys that depend on the order of a collection.
//!
//! A result is saved under the call's first key, so a retry with another order wouldn't find it. A
//! `Vec` is no safer than a hash set, because the caller may have collected it from one.

use quote::ToTokens;
use syn::spanned::Spanned;
use syn::{Expr, Type};

use super::{Subject, Violation};
use crate::check::key::Keys;
use crate::parse::function::Binding;
use crate::syntax::mentions::Mentions;
use crate::syntax::types;

/// Code fragments that suggest that an expression sorts a collection, or doesn't need its order.
const ORDER_INDEPENDENT: &[&str] = &[
    "sort",
    "BTree",
    ".get(",
    ".len(",
    ".contains",
    ".is_empty(",
    ".count(",
    ".min(",
    ".max(",
    ".sum",
];

/// The beginnings of expressions that spell out their first element.
const FIXED_STARTS: &[&str] = &["[", "vec![", "once(", "iter::once("];

/// Code fragments that iterate over a map.
const OVER_A_MAP: &[&str] = &[".keys()", ".values()", ".into_keys()", ".into_values()"];

/// Other code fragments that read all of a map.
const WHOLE_MAP: &[&str] = &["iter()", ":?", "hash", "digest", "json"];

const UNORDERED_LIST: &str = "the result is saved under the first of these keys, so a retry that \
    lists them in another order would repeat the work. Give this attribute one key that identifies \
    the work, such as `key = \"batch:<id>\"`, and lock the list with \
    `#[distributed_lock(keys = .., wait = \"30s\")]` below it. If the function is already deployed, \
    a retry of an earlier call repeats its work after that change. If the first key is the same in \
    every retry";

const UNORDERED_KEY: &str = "the key uses this collection, whose order differs between calls, so a \
    retry could use a different key and repeat the work. Use a `BTreeSet` or a `BTreeMap`. If the \
    function is already deployed, a retry of an earlier call can still repeat its work after that \
    change. If the key doesn't depend on the order";

/// Finds a `keys = expression`, unless it spells out its first key or sorts its keys.
pub(super) fn unordered_list(Subject { function, spec, .. }: Subject<'_>) -> Vec<Violation> {
    let Keys::Expression(list) = &spec.keys else {
        return Vec::new();
    };

    let code = code(list);
    let start = code.trim_start_matches('&').trim_start_matches("std::");
    let has_fixed_start = FIXED_STARTS.iter().any(|it| start.starts_with(it));

    // If each parameter is a single value or a sorted collection, equal calls have equal lists.
    let is_ordered = |parameter: &Binding| {
        let ty = parameter.ty.as_ref();
        ty.is_some_and(types::is_plain_value)
            || contains_type(parameter, "BTreeSet")
            || contains_type(parameter, "BTreeMap")
    };
    let mut parameters = function.parameters();
    parameters.retain(|parameter| may_iterate(list, parameter));
    let has_ordered_source = !parameters.is_empty()
        && parameters.iter().all(is_ordered)
        && !spec.keys.mentions().contains("self");

    if has_fixed_start || has_ordered_source || has_any(&code, &["sort", "BTree"]) {
        return Vec::new();
    }
    vec![Violation::at(list.span(), UNORDERED_LIST)]
}

/// Finds each parameter that is a hash set or a hash map, and whose elements appear in a key.
pub(super) fn unordered_parameter(Subject { function, spec, .. }: Subject<'_>) -> Vec<Violation> {
    let values = spec.keys.values();
    let mut parameters = function.parameters();
    parameters.retain(|parameter| {
        values
            .iter()
            .any(|value| depends_on_order(value, parameter))
    });

    parameters
        .into_iter()
        .map(|it| Violation::at(it.name.span(), UNORDERED_KEY).only_if(it.conditions))
        .collect()
}

fn depends_on_order(value: &Expr, parameter: &Binding) -> bool {
    let code = code(value);
    if !may_iterate(value, parameter) || has_any(&code, ORDER_INDEPENDENT) {
        return false;
    }

    // A function that receives a map, as in `tenant_of(&headers)`, usually looks up one entry.
    let is_read_whole =
        parameter.name == code || has_any(&code, OVER_A_MAP) || has_any(&code, WHOLE_MAP);
    contains_type(parameter, "HashSet") || contains_type(parameter, "HashMap") && is_read_whole
}

/// Returns whether `value` uses the parameter for more than looking up an entry.
fn may_iterate(value: &Expr, parameter: &Binding) -> bool {
    let name = parameter.name.to_string();
    let lookups = ["[", ".get(", ".contains"].map(|lookup| format!("{name}{lookup}"));

    Mentions::of(value.to_token_stream()).contains(&name)
        && !lookups.iter().any(|lookup| code(value).contains(lookup))
}

/// Returns whether the parameter's type contains one whose name ends with `suffix`.
fn contains_type(parameter: &Binding, suffix: &str) -> bool {
    let parts: Vec<Type> = parameter.ty.iter().flat_map(types::parts).collect();
    let mut names = parts.iter().filter_map(types::last_segment);
    names.any(|last| last.ident.to_string().ends_with(suffix))
}

fn code(value: &Expr) -> String {
    let code = value.to_token_stream().to_string();
    code.replace(char::is_whitespace, "")
}

fn has_any(code: &str, fragments: &[&str]) -> bool {
    fragments.iter().any(|fragment| code.contains(fragment))
}
