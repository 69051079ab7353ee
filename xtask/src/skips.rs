//! Finds the tests that a run has silently skipped, by checking three rules:
//!
//! 1. Every test target in every manifest must have a test that ran, or that is in the long suite.
//! 2. Every file that contains a test must be compiled into a program that ran. This catches files
//!    that no manifest or `mod` refers to, and files behind a feature that no build enables.
//! 3. A test that was filtered out or ignored in one step must have run in another step, unless it
//!    is in the other suite.
//!
//! The gate checks all three rules, and the long suite checks the third. Together, they prove that
//! each test runs in one of the two. [`EXCEPTIONS`] lists the tests that both skip on purpose.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::command::{ROOT, output_of, relative};
use crate::journal::{Tested, doc_target};
use crate::plant;
use crate::run::Run;

pub(crate) struct Exception {
    /// A path prefix, or `<root file of the target> <name of the test>`.
    path: &'static str,
    reason: &'static str,
    /// The `cargo xtask` subcommand that runs these tests.
    pub(crate) tier: &'static str,
}

pub(crate) const EXCEPTIONS: &[Exception] = &[
    Exception {
        path: "tests/load.rs",
        reason: "each test needs the whole machine",
        tier: "full load",
    },
    Exception {
        path: "tests/portable/windows.rs",
        reason: "it needs Wine, and a standard library that is built from source",
        tier: "full windows",
    },
    Exception {
        path: "tests/portable/main.rs ",
        reason: "on Linux, other programs cover its ignored tests",
        tier: "full windows",
    },
    Exception {
        path: "tests/services/prometheus.rs each_query_of_the_dashboard",
        reason: "its short leases need an idle machine",
        tier: "full dashboard",
    },
    Exception {
        path: "tests/recipes/faults/main.rs stripe::",
        reason: "it needs two fakes of Stripe, and waits for real leases to expire",
        tier: "full stripe",
    },
    Exception {
        path: "tests/recipes/faults/main.rs queue::",
        reason: "it needs a NATS server, and waits for real leases and redeliveries",
        tier: "full queue",
    },
    Exception {
        path: "tests/recipes/faults/main.rs rates::",
        reason: "it measures for minutes, and needs an idle machine",
        tier: "full rates",
    },
    Exception {
        path: "tests/partitions/main.rs long::",
        reason: "each of its scenarios takes half a minute, and needs an idle machine",
        tier: "full partitions",
    },
    Exception {
        path: "tests/it/main.rs stores::postgres::patroni::",
        reason: "each of its scenarios starts a Patroni cluster, and takes about a minute",
        tier: "full patroni",
    },
    Exception {
        path: "tests/it/main.rs stores::planned_failovers::",
        reason: "each of its scenarios starts several servers, and keeps them under load",
        tier: "full failovers",
    },
    Exception {
        path: "tests/it/main.rs releases::live::",
        reason: "it needs a build of the last release",
        tier: "full release",
    },
    Exception {
        path: "tests/macro_parity/main.rs coverage::llvm_cov",
        reason: "it needs LLVM's tools",
        tier: "full coverage",
    },
    Exception {
        path: "tests/macro_parity/main.rs editor::",
        reason: "it needs rust-analyzer, and the source of the standard library",
        tier: "full editor",
    },
    Exception {
        path: "tests/clients/main.rs depth::more_clients_compile",
        reason: "it needs a build of seven more client libraries",
        tier: "full clients",
    },
    Exception {
        path: "tests/services/orms.rs",
        reason: "it needs a build of three ORMs",
        tier: "full orms",
    },
    Exception {
        path: "benches/src/",
        reason: "it tests only the benchmarks, and needs a build of the other locks",
        tier: "full tools",
    },
];

pub(crate) fn is_exception(source: &str, test: &str) -> bool {
    let name = format!("{source} {test}");
    EXCEPTIONS.iter().any(|it| name.starts_with(it.path))
}

/// Checks that the gate didn't skip any tests, and that it ran the test of every planted fault.
pub(crate) fn check_gate(run: &Run) {
    run.step("the gate tests every planted fault", ".ci/run", || {
        let tested = run.tested();
        let done: BTreeSet<_> = tested.iter().flat_map(Tested::names).collect();
        let missing = plant::tests().filter(|test| !done.contains(&(*test).to_owned()));
        none_of(
            missing.map(str::to_owned).collect(),
            "Each fault in xtask/src/faults.txt needs a test that the gate runs.",
        )
    });

    run.step("no silent skip", ".ci/run", || {
        let problems = problems(&Expected::find()?, &run.tested(), EXCEPTIONS);
        none_of(
            problems,
            "Run these tests in CI, or give the reason and their tier in xtask/src/skips.rs. \
             A target without any tests needs `test = false` or `doctest = false`.",
        )?;

        for Exception { path, reason, tier } in EXCEPTIONS {
            println!("NOTE left to `cargo xtask {tier}`, because {reason}: {path}");
        }
        let deferred: usize = run.tested().iter().map(|it| it.deferred.len()).sum();
        println!("NOTE left to `cargo xtask long`: {deferred} tests");
        Ok(())
    });
}

/// Checks that the long suite ran every test that the gate leaves to it. `tested` has the results
/// of the long suite alone.
pub(crate) fn check_long_suite(run: &Run, tested: &[Tested]) {
    run.step("no silent skip in the long suite", &run.invocation, || {
        let mut skipped = left_out_everywhere(tested);
        skipped.retain(|name| !EXCEPTIONS.iter().any(|it| name.starts_with(it.path)));
        none_of(
            skipped.into_iter().collect(),
            "No part of the long suite has run these tests.",
        )
    });
}

fn none_of(problems: Vec<String>, advice: &str) -> Result<(), String> {
    if problems.is_empty() {
        return Ok(());
    }
    Err([problems, vec![advice.to_owned()]].concat().join("\n"))
}

/// All test targets in the repository, and all source files that contain tests.
#[derive(Default)]
struct Expected {
    targets: BTreeSet<String>,
    files: BTreeSet<String>,
}

impl Expected {
    fn find() -> Result<Expected, String> {
        let files =
            output_of("git ls-files --cached --others --exclude-standard *.rs *Cargo.toml")?;

        let mut expected = Expected::default();
        // Skip files that no longer exist, because Git still lists a deleted file until the
        // deletion is staged.
        for file in files
            .lines()
            .filter(|file| Path::new(ROOT).join(file).exists())
        {
            if file.ends_with("Cargo.toml") {
                expected.targets.extend(test_targets(file)?);
            } else if has_tests(file)? {
                expected.files.insert(file.to_owned());
            }
        }
        Ok(expected)
    }
}

/// Returns the test targets in the workspace that `manifest` belongs to.
fn test_targets(manifest: &str) -> Result<Vec<String>, String> {
    let line = format!("cargo metadata --no-deps --format-version 1 --manifest-path {manifest}");
    let metadata: Value =
        serde_json::from_str(&output_of(&line)?).map_err(|why| format!("{line}: {why}"))?;

    let mut found = Vec::new();
    for target in items(&metadata, "packages").flat_map(|package| items(package, "targets")) {
        let text = |key| {
            target[key]
                .as_str()
                .ok_or(format!("{line}: a target has no `{key}`"))
        };
        // Include integration tests that have `test = false`, because that setting only stops them
        // from running by default.
        if target["test"] == true || items(target, "kind").any(|kind| kind == "test") {
            found.push(relative(Path::new(text("src_path")?)));
        }
        if target["doctest"] == true {
            found.push(doc_target(text("name")?));
        }
    }
    Ok(found)
}

fn items<'a>(object: &'a Value, key: &str) -> impl Iterator<Item = &'a Value> {
    object[key].as_array().into_iter().flatten()
}

fn has_tests(file: &str) -> Result<bool, String> {
    const BEGINNINGS: [&str; 4] = ["#[test]", "#[tokio::test", "#[rstest", "tests!["];

    // Ignore these files, because they are only inputs that `macro_parity` passes to the compiler.
    if file.starts_with("tests/macro_parity/accepted/") {
        return Ok(false);
    }

    let code =
        fs::read_to_string(Path::new(ROOT).join(file)).map_err(|why| format!("{file}: {why}"))?;
    let mut lines = code.lines().map(str::trim_start);
    Ok(lines.any(|line| BEGINNINGS.iter().any(|it| line.starts_with(it))))
}

/// Returns a message for each test, file or target that was wrongly skipped. If there are none,
/// returns a message for each exception that is no longer needed.
fn problems(expected: &Expected, tested: &[Tested], exceptions: &[Exception]) -> Vec<String> {
    let (mut targets, mut files) = (expected.targets.clone(), expected.files.clone());
    let has_tests = |it: &&Tested| it.names().chain(&it.deferred).next().is_some();
    for program in tested.iter().filter(has_tests) {
        targets.remove(&program.target);
        files.retain(|file| !program.sources.contains(file));
    }
    let mut skipped = &targets | &files;
    skipped.extend(left_out_everywhere(tested));

    let mut stale = Vec::new();
    for Exception { path, .. } in exceptions {
        let count = skipped.len();
        skipped.retain(|name| !name.starts_with(path));
        if skipped.len() == count {
            stale.push(format!("{path}: its exception is stale, so remove that"));
        }
    }

    // Report stale exceptions only if nothing was skipped. An exception for a single test would
    // also look stale if that test's whole program hadn't run.
    if skipped.is_empty() {
        return stale;
    }
    skipped
        .iter()
        .map(|name| format!("{name}: not run"))
        .collect()
}

fn left_out_everywhere(tested: &[Tested]) -> BTreeSet<String> {
    let (mut left_out, mut done) = (BTreeSet::new(), BTreeSet::new());
    for program in tested {
        let with_target = |test| format!("{} {test}", program.target);
        left_out.extend(program.left_out.iter().map(with_target));
        done.extend(program.names().chain(&program.deferred).map(with_target));
    }
    &left_out - &done
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a test run in which one target or file was skipped, and returns the problems that
    /// the check reports.
    fn problems_without(lost: &str) -> Result<Vec<String>, String> {
        let expected = Expected::find()?;
        let has_run = |name: &&String| *name != lost;
        let tested = expected
            .targets
            .iter()
            .filter(has_run)
            .map(|target| Tested {
                target: target.clone(),
                passed: vec!["a test".to_owned()],
                failed: Vec::new(),
                left_out: Vec::new(),
                deferred: Vec::new(),
                sources: expected.files.iter().filter(has_run).cloned().collect(),
            });
        Ok(problems(&expected, &tested.collect::<Vec<_>>(), &[]))
    }

    #[test]
    fn a_skipped_target_or_module_is_reported() -> Result<(), String> {
        for lost in [
            "tests/macro_parity/main.rs",
            "tests/behavior/suite/queue.rs",
            "the doc tests of distlock_runtime",
        ] {
            assert_eq!(problems_without(lost)?, [format!("{lost}: not run")]);
        }
        Ok(())
    }

    #[test]
    fn a_test_program_that_ran_no_tests_is_reported() {
        let expected = Expected {
            targets: ["main.rs".to_owned()].into(),
            ..Expected::default()
        };
        let tested = Tested {
            target: "main.rs".to_owned(),
            ..Tested::default()
        };
        assert_eq!(problems(&expected, &[tested], &[]), ["main.rs: not run"]);
    }

    #[test]
    fn a_test_that_is_always_skipped_is_reported() {
        let step = |passed: &str, left_out: [&str; 2]| Tested {
            target: "main.rs".to_owned(),
            passed: vec![passed.to_owned()],
            left_out: left_out.map(str::to_owned).into(),
            ..Tested::default()
        };
        let steps = [
            step("quick", ["long", "lost"]),
            step("long", ["quick", "lost"]),
        ];
        assert_eq!(
            problems(&Expected::default(), &steps, &[]),
            ["main.rs lost: not run"]
        );
    }

    #[test]
    fn a_test_that_is_left_to_the_other_suite_is_not_reported() {
        let expected = Expected {
            targets: ["main.rs".to_owned()].into(),
            ..Expected::default()
        };
        let quick = Tested {
            target: "main.rs".to_owned(),
            left_out: vec!["timed".to_owned(), "lost".to_owned()],
            ..Tested::default()
        };
        let stores = Tested {
            target: "main.rs".to_owned(),
            deferred: vec!["timed".to_owned()],
            ..Tested::default()
        };
        assert_eq!(
            problems(&expected, &[quick, stores], &[]),
            ["main.rs lost: not run"]
        );
    }

    #[test]
    fn an_unused_entry_in_the_exception_list_is_reported() {
        assert_eq!(
            problems(&Expected::default(), &[], EXCEPTIONS).len(),
            EXCEPTIONS.len()
        );
    }
}
