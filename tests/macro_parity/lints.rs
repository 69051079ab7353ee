//! Tests that the attribute neither hides lints in the user's code nor triggers new ones.

use std::collections::BTreeSet;

use crate::compiler::{Compiler, Finding, check_each, plain, programs, root};

const CASES: &str = include_str!("cases/lints.rs");

/// The lints that a strict project enables. They are capped to warnings, so that the compiler
/// reports all of them instead of stopping at the first.
const STRICT: &str = "
    --cap-lints warn -W rust_2018_idioms -W unused -W clippy::all -W clippy::pedantic -W clippy::nursery
    -W missing_docs -W unreachable_code -W unreachable_pub -W unused_qualifications -F unsafe_code
    -W clippy::unreachable -W clippy::unwrap_used -W clippy::expect_used -W clippy::panic -W clippy::shadow_unrelated
";

fn clippy(edition: &str) -> Compiler<'_> {
    Compiler {
        program: "clippy-driver",
        edition,
        flags: STRICT,
    }
}

#[test]
fn a_function_triggers_the_same_lints_with_and_without_the_attribute() {
    for edition in ["2021", "2024"] {
        let without = clippy(edition).library(&plain(CASES)).findings();
        let with = clippy(edition).library(CASES).findings();
        assert!(
            without.len() > 40,
            "the cases raise {} lints alone",
            without.len()
        );
        assert_eq!(
            missing_in(&with, &without),
            [],
            "lints that the attribute swallows in edition {edition}"
        );
        assert_eq!(
            missing_in(&without, &with),
            [],
            "lints that the attribute adds in edition {edition}"
        );
    }
}

/// The lints that may behave differently with the attribute, as its documentation explains. An
/// annotated function awaits its lock, so its `async` is never unused. The attribute also moves
/// parameter patterns out of the signature, and the original body is no longer the function's tail
/// expression.
const LIMITS: &[&str] = &[
    "clippy::unused_async",
    "clippy::toplevel_ref_arg",
    "clippy::needless_return",
];

/// Returns the findings in `others` that are missing from `these`.
fn missing_in(these: &BTreeSet<Finding>, others: &BTreeSet<Finding>) -> Vec<Finding> {
    others
        .difference(these)
        .filter(|finding| !LIMITS.contains(&&*finding.code))
        .cloned()
        .collect()
}

#[test]
fn all_supported_kinds_of_function_compile_without_warnings() {
    let folder = root().join("tests/macro_parity");
    for edition in ["2021", "2024"] {
        let mut shapes = programs(&folder, "accepted");
        shapes.retain(|shape| {
            edition == "2024" || !ONLY_2024.iter().any(|name| shape.ends_with(name))
        });
        let mut found = check_each(&shapes, |shape| {
            Vec::from_iter(clippy(edition).program(&folder, shape).findings())
        });
        found.retain(|finding| !OWN.contains(&&*finding.code));
        assert_eq!(found, [], "in edition {edition}");
    }
}

/// Files that need edition 2024, because they rely on its lifetime capture rules or use items from
/// its prelude under other names.
const ONLY_2024: &[&str] = &["returned_futures.rs", "hygiene.rs", "renamed_crate.rs"];

/// Lints to ignore. The test functions favor brevity over style, so they trigger these lints even
/// without the attribute.
const OWN: &[&str] = &[
    "missing_docs",
    "unreachable_pub",
    "unused_parens",
    "clippy::cast_possible_truncation",
    "clippy::double_must_use",
    "clippy::elidable_lifetime_names",
    "clippy::missing_errors_doc",
    "clippy::must_use_candidate",
    "clippy::non_minimal_cfg",
    "clippy::redundant_pub_crate",
    "clippy::use_self",
    "clippy::let_underscore_future",
    "clippy::future_not_send",
    "clippy::missing_const_for_fn",
    "clippy::too_many_arguments",
    "clippy::cast_lossless",
    "clippy::needless_raw_string_hashes",
    "clippy::default_trait_access",
    "clippy::iter_on_single_items",
    "clippy::redundant_closure_for_method_calls",
];
