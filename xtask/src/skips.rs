//! Finds the tests that would be skipped silently, by checking three rules:
//!
//! 1. Every test target in every manifest must have a test in one of the two suites.
//! 2. Every file that contains a test must be compiled into such a target. This catches files that
//!    no manifest or `mod` refers to, and files behind a feature that no build enables.
//! 3. A suite must have run each of its tests, in whichever step.
//!
//! The first two rules need every program, so the long suite checks them after its build. Each suite
//! checks the third rule when it ends. [`EXCEPTIONS`] lists the tests that both skip on purpose.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::command::{ROOT, output_of, relative};
use crate::journal::{Tested, doc_target};
use crate::plant;
use crate::programs::Program;
use crate::run::Run;
use crate::suites::Suite;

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

    run.step("the gate runs all doc tests", ".ci/run", || {
        let mut missing = Expected::find()?.doc_tests;
        for tested in run.tested().iter().filter(|it| it.names().next().is_some()) {
            missing.remove(&tested.target);
        }
        none_of(
            missing.into_iter().collect(),
            "A library without any doc tests needs `doctest = false`.",
        )
    });

    check_left_out(run);
}

/// Checks that each test that one step has filtered out has run in another step.
pub(crate) fn check_left_out(run: &Run) {
    run.step("no silent skip", &run.invocation, || {
        let skipped = left_out_everywhere(&run.tested());
        none_of(
            skipped.into_iter().collect(),
            "No step has run these tests.",
        )
    });
}

/// Checks that `programs` contain every test in the repository, and prints the size of each suite.
pub(crate) fn check_programs(run: &Run, programs: &[Program]) {
    run.step("every test is in a suite", &run.invocation, || {
        let Expected { mut paths, .. } = Expected::find()?;
        let mut suites = Vec::new();
        for program in programs {
            let tests = program.tests()?;
            if tests.iter().any(|(_, suite)| *suite != Suite::Full) {
                let sources = program.sources()?;
                paths.retain(|path| !sources.contains(path));
            }

            for (test, suite) in tests {
                if suite == Suite::Full {
                    paths.insert(format!("{} {test}", program.source));
                }
                suites.push(suite);
            }
        }

        for suite in [Suite::Gate, Suite::Long, Suite::Full] {
            let count = suites.iter().filter(|it| **it == suite).count();
            println!("NOTE {suite:?}: {count} tests");
        }
        for Exception { path, reason, tier } in EXCEPTIONS {
            println!("NOTE left to `cargo xtask {tier}`, because {reason}: {path}");
        }
        none_of(
            problems(paths, EXCEPTIONS),
            "Add these tests to a suite, or give the reason and their tier in xtask/src/skips.rs. \
             A target without any tests needs `test = false`.",
        )
    });
}

fn none_of(problems: Vec<String>, advice: &str) -> Result<(), String> {
    if problems.is_empty() {
        return Ok(());
    }
    Err([problems, vec![advice.to_owned()]].concat().join("\n"))
}

/// Everything in the repository that has tests.
#[derive(Default)]
struct Expected {
    /// The root file of each test target, and all other files that contain tests.
    paths: BTreeSet<String>,
    doc_tests: BTreeSet<String>,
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
                expected.add_targets(file)?;
            } else if has_tests(file)? {
                expected.paths.insert(file.to_owned());
            }
        }
        Ok(expected)
    }

    /// Adds the test targets in the workspace that `manifest` belongs to.
    fn add_targets(&mut self, manifest: &str) -> Result<(), String> {
        let line =
            format!("cargo metadata --no-deps --format-version 1 --manifest-path {manifest}");
        let metadata: Value =
            serde_json::from_str(&output_of(&line)?).map_err(|why| format!("{line}: {why}"))?;

        for target in items(&metadata, "packages").flat_map(|package| items(package, "targets")) {
            let text = |key| {
                target[key]
                    .as_str()
                    .ok_or(format!("{line}: a target has no `{key}`"))
            };
            // Include integration tests that have `test = false`, because that setting only stops them
            // from running by default.
            if target["test"] == true || items(target, "kind").any(|kind| kind == "test") {
                self.paths.insert(relative(Path::new(text("src_path")?)));
            }
            if target["doctest"] == true {
                self.doc_tests.insert(doc_target(text("name")?));
            }
        }
        Ok(())
    }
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
fn problems(mut skipped: BTreeSet<String>, exceptions: &[Exception]) -> Vec<String> {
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
        done.extend(program.names().map(with_target));
    }
    &left_out - &done
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_modules_and_doc_tests_are_expected_to_run() -> Result<(), String> {
        let Expected { paths, doc_tests } = Expected::find()?;
        assert!(paths.contains("tests/macro_parity/main.rs"));
        assert!(paths.contains("tests/behavior/suite/queue.rs"));
        assert!(doc_tests.contains("the doc tests of distlock_runtime"));
        Ok(())
    }

    #[test]
    fn a_skipped_file_is_reported_unless_it_has_an_exception() {
        let skipped = ["tests/load.rs", "tests/lost.rs"].map(str::to_owned);
        assert_eq!(
            problems(skipped.into(), EXCEPTIONS),
            ["tests/lost.rs: not run"]
        );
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
            Vec::from_iter(left_out_everywhere(&steps)),
            ["main.rs lost"]
        );
    }

    #[test]
    fn an_unused_entry_in_the_exception_list_is_reported() {
        assert_eq!(
            problems(BTreeSet::new(), EXCEPTIONS).len(),
            EXCEPTIONS.len()
        );
    }
}
