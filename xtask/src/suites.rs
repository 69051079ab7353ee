//! Assigns each test to one suite.
//!
//! The *gate* is `.ci/run`, which every change must pass. A slow machine shouldn't fail it. The
//! *long suite* is `cargo xtask long`. It has the tests that race a clock, and the tests that spend
//! most of their time on starting servers.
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

/// The folders and files of the test programs that race a clock throughout, most of them because
/// they run real services under faults.
const LONG_PROGRAMS: &[&str] = &[
    "examples/own_store.rs",
    "tests/partitions/",
    "tests/portable/",
    "tests/recipes/faults/",
    "tests/services/order_service/",
    "tests/services/prometheus.rs",
    "tests/services/service/",
];

/// The modules of `tests/it` whose tests each start several servers, or a server that is slow to
/// start. Many of them also depend on the stores' built-in time limits, which no test can raise.
const LONG_MODULES: &[&str] = &[
    "stores::coordination::",
    "stores::mysql::",
    "stores::postgres::primaries::",
    "stores::redis::cluster::",
    "stores::redis::redlock::",
    "stores::redis::sentinel::",
];

/// Returns the suite of a test. `source` is the root file of the test's program.
///
/// A test is marked for the long suite by being ignored, so that `cargo test` skips it too.
pub(crate) fn of(source: &str, test: &str, is_ignored: bool) -> Suite {
    // On other systems, a test may also be ignored because it needs Linux.
    if is_ignored && (skips::is_exception(source, test) || !cfg!(target_os = "linux")) {
        return Suite::Full;
    }

    let is_in_long_module = LONG_MODULES.iter().any(|module| test.starts_with(module));
    let is_costly = is_in_long_module && !plant::tests().any(|named| named == test);
    let is_in_long_program = LONG_PROGRAMS.iter().any(|path| source.starts_with(path));
    if is_ignored || is_costly || is_in_long_program {
        Suite::Long
    } else {
        Suite::Gate
    }
}

#[test]
fn each_test_is_assigned_by_its_mark_its_program_and_its_module() {
    const IT: &str = "tests/it/main.rs";
    let with_fault = plant::tests().find(|test| test.starts_with("stores::coordination::"));

    for (source, test, is_ignored, expected) in [
        (IT, "locking::new", false, Suite::Gate),
        (IT, "locking::new", true, Suite::Long),
        (IT, "stores::mysql::new", false, Suite::Long),
        (IT, with_fault.unwrap_or_default(), false, Suite::Gate),
        (IT, "stores::postgres::patroni::new", true, Suite::Full),
        ("tests/partitions/main.rs", "new", false, Suite::Long),
    ] {
        assert_eq!(of(source, test, is_ignored), expected, "{test}");
    }
}
