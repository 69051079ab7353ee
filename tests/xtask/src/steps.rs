//! The steps of `cargo xtask test` and `cargo xtask full`.

use crate::run::{Step, TARGET, at_once, cargo, in_order, side_by_side, timed};
use crate::{conda, needs, oldest, plant};

/// All steps use the same packages and features, so that nothing is built twice.
macro_rules! cargo {
    ($($variable:literal ;)? $command:ident $arguments:literal) => {
        concat!($($variable, " ",)? "cargo ", stringify!($command), " --workspace --all-features ", $arguments)
    };
}

const BUILD: &[Step<'_>] = &[
    ("formatting", "cargo fmt --all --check"),
    ("formatting of the comparison", "cargo fmt --all --manifest-path tests/compare/Cargo.toml --check"),
    ("formatting of the ORM examples", "cargo fmt --manifest-path examples/orms/Cargo.toml --check"),
    ("build", cargo!(build "--bins --examples --tests")),
    ("build of the tests of compiler messages", cargo!(build "--test ui --test macro_parity")),
];

/// This is one call of cargo, because a second one would wait for the build folder while clippy has it.
const TESTS: &str = cargo!(test "--quiet --no-fail-fast --tests");

/// These compute, while the tests on real servers mostly wait. The first uses another build folder, so the tests can start.
const BACKGROUND: &[Step<'_>] = &[
    ("compiler messages", cargo!(test "--test ui")),
    ("macro parity", cargo!(test "--test macro_parity")),
    ("clippy", cargo!(clippy "--all-targets -- --deny warnings")),
    ("clippy without default features", "cargo clippy --package distlock --no-default-features -- --deny warnings"),
    ("documentation", cargo!("RUSTDOCFLAGS=-Dwarnings"; doc "--no-deps")),
    ("documentation tests", cargo!(test "--doc")),
    ("simulated schedules", cargo!("SIM_COUNT=3000"; test "--lib -- sim::schedules::no_promise")),
    (
        "packages",
        "cargo package --no-verify --allow-dirty -p distlock-macros -p distlock-runtime -p distlock -p distlock-cli",
    ),
    ("quickstart", "examples/quickstart"),
    (
        "clippy on the comparison",
        "cargo clippy --manifest-path tests/compare/Cargo.toml --target-dir target --workspace --all-targets -- --deny warnings",
    ),
];

const FULL: &[Step<'_>] = &[
    (
        "semver",
        "cargo semver-checks -p distlock -p distlock-runtime --all-features --baseline-rev a0b90d8 --release-type minor",
    ),
    ("tower alone", "cargo clippy --package distlock --no-default-features --features tower -- --deny warnings"),
    (
        "PostgreSQL alone",
        "cargo clippy --package distlock --no-default-features --features postgres -- --deny warnings",
    ),
    ("etcd alone", "cargo clippy --package distlock --no-default-features --features etcd -- --deny warnings"),
    (
        "ZooKeeper alone",
        "cargo clippy --package distlock --no-default-features --features zookeeper -- --deny warnings",
    ),
    (
        "Kubernetes alone",
        "cargo clippy --package distlock --no-default-features --features kubernetes -- --deny warnings",
    ),
    ("tests of the comparison", "cargo test --manifest-path tests/compare/Cargo.toml --target-dir target"),
    (
        "clippy on the ORM examples",
        "cargo clippy --manifest-path examples/orms/Cargo.toml --target-dir target --all-targets -- --deny warnings",
    ),
    ("ORM examples", "cargo test --manifest-path examples/orms/Cargo.toml --target-dir target"),
    ("load", cargo!(test "--test load -- --test-threads 1")),
    ("new seeds", cargo!("SIM_SECONDS=60"; test "--lib -- sim::schedules::no_promise --nocapture")),
    ("ten years of a job", cargo!("SIM_COUNT=10"; test "--lib -- sim::jobs::five_replicas")),
    ("drill", "examples/drill --quick"),
    ("soak", "distlock-robustness --minutes 16"),
    ("faulty store: release", "distlock-robustness --plant release-without-check"),
    ("faulty store: lease", "distlock-robustness --plant short-lease"),
    ("faulty store: renewal", "distlock-robustness --plant renewal-error-ignored"),
    ("faulty store: result", "distlock-robustness --plant save-without-check --minutes 2"),
];

pub(crate) fn test() -> Result<(), String> {
    needs::install_missing()?;
    let has_new_servers = conda::install_servers()?;
    if !has_new_servers && std::env::var("CI").is_ok_and(|ci| ci == "true") {
        return Err("CI must test Valkey 9, Redis 8 and Kubernetes; install micromamba".to_owned());
    }
    in_order(BUILD)?;
    let tests = if has_new_servers {
        TESTS.to_owned()
    } else {
        format!("{TESTS} -- --skip redis::native:: --skip coordination::kubernetes::")
    };
    side_by_side(|| in_order(&[("tests", &tests)]).and_then(|()| random_faults(has_new_servers)), BACKGROUND)?;
    if !has_new_servers {
        println!(
            "NOT RUN without micromamba: `valkey::*`, `redis8::*` and `kubernetes::*` of the behaviour suite, random faults on Kubernetes, and these:"
        );
        in_order(&[("list", cargo!(test "--quiet --test it -- --list redis::native:: coordination::kubernetes::"))])?;
    }
    Ok(())
}

/// The topologies of one group run at once. etcd, ZooKeeper and Kubernetes each need most of a core.
fn random_faults(has_kubernetes: bool) -> Result<(), String> {
    let run = |group: &[&str]| {
        let step = |topology| {
            (
                format!("random faults: {topology}"),
                format!("distlock-robustness --topology {topology} --minutes 0.25 --clients 3 --seed 1"),
            )
        };
        let steps: Vec<_> = group.iter().map(step).collect();
        at_once(&steps.iter().map(|(name, line)| (name.as_str(), line.as_str())).collect::<Vec<_>>())
    };
    run(&["single", "sentinel", "cluster", "redlock", "postgres"])?;
    run(&["etcd"])?;
    run(&["zookeeper"])?;
    if has_kubernetes { run(&["kubernetes"]) } else { Ok(()) }
}

pub(crate) fn full() -> Result<(), String> {
    if !needs::runs("cargo-semver-checks", "--version") || !needs::runs("micromamba", "--version") {
        return Err("it needs micromamba, and `cargo install cargo-semver-checks --locked`".to_owned());
    }
    test()?;
    timed("the oldest Rust", oldest::rust)?;
    timed("the oldest redis", oldest::redis)?;
    timed("planted faults", plant::all)?;
    in_order(FULL)
}

/// Makes faults at random, and checks what happened.
pub(crate) fn robustness(options: &[&str]) -> Result<(), String> {
    needs::succeed(cargo().args(["run", "--package", "distlock-robustness", "--"]).args(options))
}

/// Builds and runs the comparison.
pub(crate) fn compare(options: &[&str]) -> Result<(), String> {
    const MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../compare/Cargo.toml");
    needs::succeed(
        cargo().args(["run", "--release", "--manifest-path", MANIFEST, "--target-dir", TARGET, "--"]).args(options),
    )
}
