//! Checks that Cargo accepts the test commands that our pages show, and those that xtask runs for a
//! single store. The gate builds only one combination of features, so it wouldn't notice otherwise.

use std::collections::BTreeSet;

use crate::command::{command, output_of, quietly};
use crate::needs::STORES;
use crate::{files, tiers};

#[test]
#[ignore = "needs much CPU time"]
fn cargo_accepts_each_documented_test_command() -> Result<(), String> {
    let mut lines = BTreeSet::from_iter(STORES.iter().copied().map(tiers::cargo_test_for));
    for page in output_of("git ls-files *.md")?.lines() {
        lines.extend(files::read(page)?.lines().filter_map(cargo_test_in));
    }

    // With `--unit-graph`, Cargo resolves the packages, features and targets, but builds nothing.
    for line in lines {
        let plan = format!("RUSTC_BOOTSTRAP=1 {line} --unit-graph -Zunstable-options");
        quietly(&mut command(&plan)).map_err(|why| format!("`{line}` fails: {why}"))?;
    }
    Ok(())
}

/// Returns the `cargo test` command that a line starts with, without its variables, its comment and
/// the arguments for the test program.
fn cargo_test_in(line: &str) -> Option<String> {
    let words = line
        .split_whitespace()
        .skip_while(|word| word.contains('='));
    let words: Vec<_> = words
        .take_while(|word| !["--", "#"].contains(word))
        .collect();
    words
        .starts_with(&["cargo", "test"])
        .then(|| words.join(" "))
}

#[test]
fn a_command_is_read_without_its_variables_and_filters() {
    let found = cargo_test_in("SEED=7 cargo test --features redis -- queue::   # a comment");
    assert_eq!(found.as_deref(), Some("cargo test --features redis"));
    assert_eq!(cargo_test_in("Run `cargo test` first."), None);
}
