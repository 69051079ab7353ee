//! `cargo xtask long`: the long suite, which has the tests that the gate leaves out.
//!
//! Many of these tests race a clock, so the suite builds everything first, and then tests one store
//! at a time.

use crate::needs::{self, STORES};
use crate::programs::{self, ALL_FEATURES, Program};
use crate::robustness::{self, FIXED_SEED};
use crate::run::Run;
use crate::suites::Suite;
use crate::tiers::{self, Behavior};
use crate::{book, promises, skips};

/// The part for the tests that aren't about one store, such as those of the command, the recipes
/// and the example services.
const REST: &str = "rest";

const SIMULATION: &str = "simulation";

/// The programs whose tests are divided among the parts. All other programs belong to [`REST`].
const DIVIDED: &[&str] = &["behavior", "distlock_runtime", "it", "setups"];

/// The parts that use the build with all features, in the order in which they run. Each has the
/// words that identify it in the name of a test.
const PARTS: &[(&str, &[&str])] = &[
    (SIMULATION, &["sim"]),
    ("file", &["file"]),
    ("postgres", &["postgres", "pgbouncer"]),
    ("mysql", &["mysql"]),
    ("etcd", &["etcd"]),
    ("zookeeper", &["zookeeper"]),
    ("kubernetes", &["kubernetes"]),
    (
        "redis",
        &[
            "redis",
            "sentinel",
            "cluster",
            "redlock",
            "replicated",
            "valkey",
            "redis8",
        ],
    ),
    (REST, &[]),
];

type Check = fn(&Run);

/// The parts that have their own builds.
const CHECKS: &[(&str, Check)] = &[
    ("defaults", |run| drop(tiers::quick(run))),
    ("promises", |run| {
        promises::all(run);
        book::build(run);
    }),
];

/// Runs all parts, and checks that no test of the long suite was left out.
pub(crate) fn all(run: &Run, behavior: Behavior) {
    run_parts(run, &names(), behavior);
    skips::check_left_out(run);
}

pub(crate) fn some(run: &Run, parts: &[&str]) -> Result<(), String> {
    if let Some(unknown) = parts.iter().find(|part| !names().contains(part)) {
        let known = names().join(", ");
        return Err(format!("unknown part `{unknown}`; there are {known}"));
    }

    run_parts(run, parts, Behavior::Sample);
    Ok(())
}

fn names() -> Vec<&'static str> {
    let tests = PARTS.iter().map(|(name, _)| *name);
    tests.chain(CHECKS.iter().map(|(name, _)| *name)).collect()
}

fn run_parts(run: &Run, parts: &[&str], behavior: Behavior) {
    let mut tests = parts.to_vec();
    tests.retain(|part| PARTS.iter().any(|(name, _)| name == part));
    if !tests.is_empty() {
        test(run, &tests, behavior);
    }

    for (_, check) in CHECKS.iter().filter(|(name, _)| parts.contains(name)) {
        check(run);
    }
}

fn test(run: &Run, parts: &[&str], behavior: Behavior) {
    if !needs::provide(run, &[STORES, &["alerts", "partitions"]].concat()) {
        return;
    }
    let cargo_test = format!("{} {ALL_FEATURES}", behavior.variable());
    let targets = "--bins --examples --tests";
    let Some(mut programs) = programs::build(run, "long", &cargo_test, targets) else {
        return;
    };
    programs.extend(tiers::build_interleavings(run));
    skips::check_programs(run, &programs);

    let has_server = tiers::servers_for(STORES);
    for part in parts {
        let is_divided = |program: &Program| DIVIDED.contains(&&*program.name);
        let programs = programs.iter().filter(|it| is_divided(it) || *part == REST);
        let programs = programs.map(|program| program.in_tier(&format!("long {part}")));

        tiers::in_phases(programs.collect(), |program| {
            program.test(run, &[Suite::Long], |test| {
                has_server(test) && (!is_divided(program) || part_of(test) == *part)
            });
        });
        random_faults(run, part);
    }
}

fn part_of(test: &str) -> &'static str {
    let is_named = |word: &&str| test.split([':', '_']).any(|it| it == *word);
    let in_module = |word: &&str| test.split("::").any(|it| it == *word);

    // A test's module counts for more than its name, which may mention another store.
    let by_module = PARTS.iter().find(|(_, words)| words.iter().any(in_module));
    let by_name = || PARTS.iter().find(|(_, words)| words.iter().any(is_named));
    by_module.or_else(by_name).map_or(REST, |(name, _)| name)
}

fn random_faults(run: &Run, part: &str) {
    match part {
        SIMULATION | REST => {}
        "redis" => {
            robustness::test(
                run,
                &["cluster", "sentinel", "redlock", "single"],
                FIXED_SEED,
            );

            // Also run without clock faults, because the checks can then be stricter.
            let options = format!("--no-clock-faults {FIXED_SEED}");
            robustness::test(run, &["single", "bare"], &options);
        }
        store => robustness::test(run, &[store], FIXED_SEED),
    }
}

#[test]
fn a_test_belongs_to_the_store_that_its_module_or_its_name_mentions() {
    for (test, part) in [
        ("pgbouncer::loss::a_lock_is_lost", "postgres"),
        ("stores::redis::tls::a_certificate_file_is_read", "redis"),
        ("http::table::requests_behave_on_postgres", "postgres"),
        ("sim::scenarios::a_file_is_locked", SIMULATION),
        ("memory::loss::a_lock_is_lost", REST),
    ] {
        assert_eq!(part_of(test), part, "{test}");
    }
}
