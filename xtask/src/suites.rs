//! Assigns each test to one suite.
//!
//! The *gate* is `.ci/run`, which every change must pass. It has to be quick, and a slow machine
//! shouldn't fail it. The *long suite* is `cargo xtask long`, and has the other tests.
//!
//! Both commands select their tests with [`of`], so a test can't be in both or in neither.

use crate::{plant, skips};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Suite {
    Gate,
    Long,
    /// One of the few tests that need a part of `cargo xtask full`, because they need other tools
    /// or the whole machine.
    Full,
}

/// The test programs that the gate links, as Cargo's arguments. All others are in the long suite.
pub(crate) const GATE_PROGRAMS: &[&str] = &[
    "--lib",
    "--bin distlock",
    "--bin distlock-robustness",
    "--bin xtask",
    "--test behavior",
    "--test cli",
    "--test clients",
    "--test it",
    "--test macro_parity",
    "--test recipes",
];

/// The modules for setups other than memory, files, a single Redis and a single PostgreSQL. Their
/// tests start several servers, or a server that is slow to start.
const OTHER_SETUPS: &[&str] = &[
    "cluster",
    "coordination",
    "etcd",
    "kubernetes",
    "mysql",
    "pgbouncer",
    "primaries",
    "redis8",
    "redlock",
    "replicated",
    "sentinel",
    "valkey",
    "zookeeper",
];

/// Returns the suite of a test. `program` is Cargo's argument for the test's program, and `source`
/// is the program's root file.
///
/// A test is marked for the long suite by being ignored, so that `cargo test` skips it too.
pub(crate) fn of(program: &str, source: &str, test: &str, is_ignored: bool) -> Suite {
    // On other systems, a test may also be ignored because it needs Linux.
    if is_ignored && (skips::is_exception(source, test) || !cfg!(target_os = "linux")) {
        return Suite::Full;
    }
    if is_ignored {
        return Suite::Long;
    }

    // The loom models have their own workspace, so the list of programs can't name them.
    let is_linked = GATE_PROGRAMS.contains(&program) || source.starts_with("tests/interleavings/");
    if is_linked && (!needs_other_setup(program, test) || guards_every_setup(test)) {
        Suite::Gate
    } else {
        Suite::Long
    }
}

fn needs_other_setup(program: &str, test: &str) -> bool {
    // Unit tests start no servers, even in a store's module.
    program.starts_with("--test ") && test.split("::").any(|it| OTHER_SETUPS.contains(&it))
}

/// Returns whether the gate runs this test whichever setup it needs.
fn guards_every_setup(test: &str) -> bool {
    test.ends_with("::store::conformance")
        || test.starts_with("releases::frozen::")
        || plant::tests().any(|named| named == test)
}

#[test]
fn each_test_is_assigned_by_its_mark_its_program_and_its_module() {
    use Suite::{Full, Gate, Long};

    let with_fault = plant::tests().find(|test| test.starts_with("stores::coordination::"));
    for (program, test, is_ignored, expected) in [
        ("--test it", "locking::new", false, Gate),
        ("--test it", "locking::new", true, Long),
        ("--test it", "stores::mysql::new", false, Long),
        ("--test it", with_fault.unwrap_or_default(), false, Gate),
        ("--test it", "releases::frozen::mysql::new", false, Gate),
        ("--test it", "stores::postgres::patroni::new", true, Full),
        ("--test behavior", "etcd::store::conformance", false, Gate),
        ("--test behavior", "etcd::queue::new", false, Long),
        ("--lib", "builtin::etcd::tests::new", false, Gate),
        ("--test new", "new", false, Long),
    ] {
        let suite = of(program, "tests/it/main.rs", test, is_ignored);
        assert_eq!(suite, expected, "{program} {test}");
    }
}
