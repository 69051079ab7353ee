//! `cargo xtask full newest`: runs the tests with the dependency versions that a new user would get
//! today.
//!
//! Our lock file hides changes in later versions, so we update all dependencies in a copy of the
//! repository.

use std::path::Path;
use std::process::Stdio;

use crate::command::{captured, succeed};
use crate::copy::{self, command_in};
use crate::needs;
use crate::programs::test_selection_in;
use crate::run::{JOURNAL, Run};

const REPEAT: &str = "cargo xtask full newest";

/// Updates all dependencies. Without `--ignore-rust-version`, Cargo would prefer versions that
/// build on our `rust-version`.
const UPDATE: &str = "cargo update --ignore-rust-version";

/// The command for the additional tests. They need a separate build, because the quick tier doesn't
/// enable the `metrics` and `traces` features.
const CARGO_TEST: &str = "cargo test --features metrics,traces --lib --test it";

/// Each area to test, and the filters that select its tests.
const SUBJECTS: [(&str, &str); 2] = [("cron", "cron"), ("metrics", "observing:: meters metrics")];

pub(crate) fn test(run: &Run) {
    if !needs::provide(run, &["quick"]) {
        return;
    }

    let copy = run.step("newest: versions", REPEAT, || {
        let copy = copy::of_repository("newest")?;
        succeed(&mut command_in(&copy, UPDATE))?;
        Ok(copy)
    });
    let Some(copy) = copy else {
        return;
    };

    // Run the copy's own xtask, which works on the copied files and prints a separate summary.
    run.step("newest: the quick tier", REPEAT, || {
        succeed(command_in(&copy, "cargo xtask test").env_remove(JOURNAL))
            .map_err(|why| format!("{why}; the commands above repeat that in target/newest"))
    });

    for (subject, filters) in SUBJECTS {
        let line = format!("{CARGO_TEST} --no-fail-fast -- --include-ignored {filters}");
        let name = format!("newest: {subject}");
        test_selection_in(run, &name, REPEAT, command_in(&copy, &line));
    }

    run.step("newest: major versions", REPEAT, || list_majors(&copy));
}

/// Prints the direct dependencies that have a newer major version. An outdated dependency isn't
/// treated as a failure.
fn list_majors(copy: &Path) -> Result<(), String> {
    let tree =
        "cargo tree --workspace --all-features --target all --depth 1 --prefix none --no-dedupe";
    let (is_listed, tree) = captured(command_in(copy, tree).stderr(Stdio::inherit()))?;

    let dry_run = format!("{UPDATE} --dry-run --verbose --color never");
    let (is_resolved, report) = captured(&mut command_in(copy, &dry_run))?;
    if !is_listed || !is_resolved {
        return Err(format!("the dependencies can't be listed:\n{report}"));
    }

    let majors = newer_majors(&tree, &report);
    println!(
        "Direct dependencies with a newer major version: {}",
        majors.len()
    );
    for line in majors {
        println!("  {line}");
    }
    Ok(())
}

/// Returns the direct dependencies that have a newer major version. `report` is the output of
/// `cargo update`. `tree` is the output of `cargo tree`, with one paragraph for each of our
/// packages.
fn newer_majors(tree: &str, report: &str) -> Vec<String> {
    let mut majors = Vec::new();
    for (name, used, newest) in report.lines().filter_map(outdated) {
        let is_behind = |paragraph: &str| {
            let mut dependencies = paragraph.lines().filter_map(package);
            let has_used = dependencies.clone().any(|it| it == (name, used));

            // Don't report a dependency if the package already depends on its newest major version
            // as well, through another feature.
            let is_newest = |(other, version)| other == name && major(version) == major(newest);
            has_used && !dependencies.any(is_newest)
        };

        if tree.split("\n\n").any(is_behind) {
            majors.push(format!("{name} {used} -> {newest}"));
        }
    }
    majors
}

/// Splits a string that starts like `redis v1.0.2` into the name and the version.
fn package(text: &str) -> Option<(&str, &str)> {
    let mut words = text.split_whitespace();
    Some((words.next()?, words.next()?.strip_prefix('v')?))
}

/// Splits a line such as `Unchanged sqlx v0.8.6 (available: v0.9.0)` into the name and the
/// versions.
fn outdated(line: &str) -> Option<(&str, &str, &str)> {
    let line = line.trim_start().strip_prefix("Unchanged ")?;
    let (name, used) = package(line)?;
    let (_, available) = line.split_once("available: v")?;
    Some((name, used, available.split([',', ')']).next()?))
}

/// Returns the prefix that semver-compatible versions share: `1` for `1.2.3`, or `0.24` for
/// `0.24.1`.
fn major(version: &str) -> Vec<&str> {
    let zeros = version.split('.').take_while(|number| *number == "0");
    version.split('.').take(zeros.count() + 1).collect()
}

#[test]
fn only_direct_dependencies_with_a_newer_major_version_are_listed() {
    let tree = "\
distlock v0.1.0 (/distlock)
metrics v0.24.3
metrics v0.25.0
rstest v0.26.1
sqlx v0.8.6
syn v2.0.1
tokio v1.49.0

distlock-tests v0.1.0 (/distlock/tests)
sqlx v0.9.0";
    let report = "
    Updating crates.io index
   Unchanged indirect v1.0.0 (available: v2.0.0)
   Unchanged metrics v0.24.3 (available: v0.25.0)
   Unchanged rstest v0.26.1 (available: v1.0.0)
   Unchanged sqlx v0.8.6 (available: v0.9.0, requires Rust 1.99)
   Unchanged syn v1.0.109 (available: v3.0.0)
   Unchanged tokio v1.49.0 (available: v1.54.0)";

    assert_eq!(
        newer_majors(tree, report),
        ["rstest 0.26.1 -> 1.0.0", "sqlx 0.8.6 -> 0.9.0"]
    );
}
