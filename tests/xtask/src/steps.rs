//! The steps of `cargo xtask test` and `cargo xtask full`.

use crate::needs::STORES;
use crate::run::{Step, TARGET, at_once, cargo, in_order, runs, side_by_side, succeed, timed};
use crate::{needs, oldest, plant};

/// The same packages and features, so that nothing is built twice. A step with other features belongs in `FULL`.
macro_rules! cargo {
    ($($variable:literal ;)? $command:ident $arguments:literal) => {
        concat!($($variable, " ",)? "cargo ", stringify!($command), " --workspace --all-features ", $arguments)
    };
}

const BUILD: &[Step<'_>] = &[
    ("formatting", "cargo fmt --all --check"),
    ("build", cargo!(build "--bins --examples --tests")),
    ("build of the tests of compiler messages", cargo!(build "--test ui --test macro_parity")),
];

/// These compute, while the tests on real servers mostly wait. The first uses another build folder, so the tests can start.
const BACKGROUND: &[Step<'_>] = &[
    ("compiler messages", cargo!(test "--test ui")),
    ("macro parity", cargo!(test "--test macro_parity -- --skip lints:: --skip errors:: --skip suggestions::")),
    ("clippy", cargo!(clippy "--all-targets -- --deny warnings")),
    ("documentation tests", cargo!(test "--doc")),
    ("quickstart", "examples/quickstart"),
];

const FULL: &[Step<'_>] = &[
    ("macro parity of lints and errors", cargo!(test "--test macro_parity -- lints:: errors:: suggestions::")),
    ("documentation", cargo!("RUSTDOCFLAGS=-Dwarnings"; doc "--no-deps")),
    ("clippy without default features", "cargo clippy --package distlock --no-default-features -- --deny warnings"),
    ("clippy with default features", "cargo clippy --all-targets -- --deny warnings"),
    ("tests with default features", "cargo test --quiet"),
    ("simulated schedules", cargo!("SIM_COUNT=3000"; test "--lib -- sim::schedules::no_promise")),
    ("dashboard and alerts", cargo!(test "--test prometheus")),
    (
        "packages",
        "cargo package --no-verify --allow-dirty -p distlock-duration -p distlock-macros -p distlock-runtime -p distlock -p distlock-cli",
    ),
    ("formatting of the comparison", "cargo fmt --all --manifest-path tests/compare/Cargo.toml --check"),
    ("formatting of the ORM examples", "cargo fmt --manifest-path examples/orms/Cargo.toml --check"),
    (
        "clippy on the comparison",
        "cargo clippy --manifest-path tests/compare/Cargo.toml --target-dir target --workspace --all-targets -- --deny warnings",
    ),
    (
        "semver",
        "cargo semver-checks -p distlock -p distlock-runtime --all-features --baseline-rev 8b0d06b --release-type minor",
    ),
    ("files alone", "cargo clippy --package distlock --no-default-features --features file -- --deny warnings"),
    ("tower alone", "cargo clippy --package distlock --no-default-features --features tower -- --deny warnings"),
    (
        "PostgreSQL alone",
        "cargo clippy --package distlock --no-default-features --features postgres -- --deny warnings",
    ),
    ("MySQL alone", "cargo clippy --package distlock --no-default-features --features mysql -- --deny warnings"),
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
    ("kills on files", cargo!("FILE_KILLS=500"; test "--test it -- file::a_kill")),
    ("load", cargo!(test "--test load -- --test-threads 1")),
    ("new seeds", cargo!("SIM_SECONDS=60"; test "--lib -- sim::schedules::no_promise --nocapture")),
    ("ten years of a job", cargo!("SIM_COUNT=10"; test "--lib -- sim::jobs::five_replicas")),
    ("drill", "examples/drill --quick"),
    ("soak", "distlock-robustness --minutes 16"),
    ("faulty store: release", "distlock-robustness --plant release-without-check"),
    ("faulty store: lease", "distlock-robustness --plant short-lease"),
    ("faulty store: renewal", "distlock-robustness --plant renewal-error-ignored"),
    ("faulty store: mark", "distlock-robustness --plant mark-not-read"),
    ("faulty store: result", "distlock-robustness --plant save-without-check --minutes 2"),
];

pub(crate) fn test() -> Result<(), String> {
    needs::install(STORES)?;
    all_stores("BEHAVIOR_SAMPLE=true")
}

fn all_stores(sample: &str) -> Result<(), String> {
    in_order(BUILD)?;
    // This is one call of cargo, because a second one would wait for the build folder while clippy has it.
    let tests = format!("{sample} {}", cargo!(test "--quiet --no-fail-fast --tests --"));
    side_by_side(|| in_order(&[("tests", &skip_missing(tests, STORES))]), BACKGROUND)?;
    // Their leases last 800 ms, so no compiler runs beside them. More at once would starve each other on two cores.
    random_faults(REDIS_TOPOLOGIES)?;
    random_faults(&["postgres", "mysql", "file"])?;
    let mut stores = ["etcd", "zookeeper", "kubernetes"].into_iter().filter(|store| !needs::is_missing(store));
    stores.try_for_each(|store| random_faults(&[store]))?;
    report_missing(STORES);
    Ok(())
}

/// Runs the tests of one store. In `it`, the tests of Redis are those that name no other store.
pub(crate) fn store(store: &str) -> Result<(), String> {
    let (it, topologies): (&str, &[&str]) = match store {
        // Without features, `it` has only the tests that need no server. The simulation takes the place of random faults.
        "memory" => return in_order(&[("tests", "cargo test --quiet --no-fail-fast --tests -- --skip redis::")]),
        "file" => ("file::", &[store]),
        "mysql" => ("mysql", &[store]),
        "redis" => (
            "--skip postgres --skip mysql --skip http::sqlx:: --skip coordination:: --skip project::",
            REDIS_TOPOLOGIES,
        ),
        "postgres" => ("postgres http::sqlx::", &[store]),
        "etcd" | "zookeeper" | "kubernetes" => (&format!("coordination::{store}::"), &[store]),
        _ => return Err(format!("unknown store `{store}`; there are memory, file, {}", STORES.join(", "))),
    };
    needs::install(&[store])?;
    if store == "kubernetes" && needs::is_missing(store) {
        return Err("the API server of Kubernetes comes from conda-forge; install micromamba".to_owned());
    }
    in_order(&[
        ("build", cargo!(build "--test behavior --test it --bin distlock --bin distlock-robustness")),
        ("unit tests", &format!("{} stores::{store}::", cargo!(test "--quiet --lib --"))),
        (
            "behaviour suite",
            &format!("BEHAVIOR_STORE={store} {}", cargo!("BEHAVIOR_SAMPLE=true"; test "--quiet --test behavior")),
        ),
        ("tests", &skip_missing(format!("{} {it}", cargo!(test "--quiet --test it --")), &[store])),
    ])?;
    random_faults(topologies)?;
    report_missing(&[store]);
    Ok(())
}

/// The stores with servers from conda-forge, their tests in `it` that need those, and the servers.
const OF_CONDA: [[&str; 3]; 2] =
    [["redis", "redis::native::", "Valkey 9 and Redis 8"], ["kubernetes", "coordination::kubernetes::", "Kubernetes"]];

fn missing(stores: &[&str]) -> impl Iterator<Item = [&'static str; 3]> {
    OF_CONDA.into_iter().filter(|[store, ..]| stores.contains(store) && needs::is_missing(store))
}

/// The behaviour suite lists such tests as ignored by itself.
fn skip_missing(line: String, stores: &[&str]) -> String {
    missing(stores).fold(line, |line, [_, tests, _]| format!("{line} --skip {tests}"))
}

fn report_missing(stores: &[&str]) {
    missing(stores).for_each(|[.., servers]| println!("NOT RUN without micromamba: the tests on {servers}"));
}

const REDIS_TOPOLOGIES: &[&str] = &["single", "sentinel", "cluster", "redlock"];

/// Runs these topologies at once.
fn random_faults(topologies: &[&str]) -> Result<(), String> {
    let step = |topology| {
        let line = format!("distlock-robustness --topology {topology} --minutes 0.25 --clients 3 --seed 1");
        (format!("random faults: {topology}"), line)
    };
    let steps: Vec<_> = topologies.iter().map(step).collect();
    at_once(&steps.iter().map(|(name, line)| (name.as_str(), line.as_str())).collect::<Vec<_>>())
}

pub(crate) fn full() -> Result<(), String> {
    if !runs("cargo-semver-checks", "--version") || !runs("micromamba", "--version") {
        return Err("it needs micromamba, and `cargo install cargo-semver-checks --locked`".to_owned());
    }
    needs::install(&[STORES, &["compare", "full"]].concat())?;
    all_stores("BEHAVIOR_SAMPLE=false")?;
    let mysqld = format!("DISTLOCK_MYSQLD={}", needs::prefix("mysql-server", "9").join("bin/mysqld").display());
    in_order(&[("MySQL", &format!("{mysqld} {}", cargo!(test "--quiet --test behavior --test it -- mysql")))])?;
    timed("the oldest Rust", oldest::rust)?;
    timed("the oldest redis", oldest::redis)?;
    timed("planted faults", plant::all)?;
    in_order(FULL)
}

/// Makes faults at random, and checks what happened.
pub(crate) fn robustness(options: &[&str]) -> Result<(), String> {
    succeed(cargo().args(["run", "--package", "distlock-robustness", "--"]).args(options))
}

/// Builds and runs the comparison.
pub(crate) fn compare(options: &[&str]) -> Result<(), String> {
    const MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../compare/Cargo.toml");
    needs::install(&[STORES, &["compare"]].concat())?;
    succeed(cargo().args(["run", "--release", "--manifest-path", MANIFEST, "--target-dir", TARGET, "--"]).args(options))
}
