//! The tiers of tests: `cargo xtask test`, `test all`, `test <store>` and `full`.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::needs::STORES;
use crate::run::{
    Step, TARGET, at_once, captured, cargo, command, in_background, in_order, side_by_side,
    succeed, timed,
};
use crate::{needs, plant, promises, setups, windows};

/// The same packages and features, so that nothing is built twice. A step with other features
/// belongs in `FULL`.
macro_rules! cargo {
    ($($variable:literal ;)? $command:ident $arguments:literal) => {
        concat!($($variable, " ",)? "cargo ", stringify!($command), " --workspace --all-features ", $arguments)
    };
}

/// The test programs of the quick tier that use servers, files and real time.
const QUICK_PROGRAMS: &str = "--test behavior --test it --test portable";

/// The unit tests of the quick tier.
const QUICK_UNITS: &str = "--lib --bins";

/// The longest simulations, which the quick tier leaves to `test all`.
const LONG_TESTS: &[&str] = &[
    "sim::at_most_once::a_crash_at_each_step_charges_once_if",
    "sim::at_most_once::a_crash_at_each_step_of_call_and_recovery",
    "sim::jobs::five_replicas",
    "sim::jobs::load",
    "sim::jobs::losses",
    "sim::jobs::operating",
    "sim::jobs::takeover::a_repeat_that_is_too_late",
    "sim::jobs::takeover::revoke_starts_no_stale_run",
    "sim::jobs::traps::attempts_count",
    "sim::jobs::traps::one_run_at_most_queues",
    "sim::jobs::turns",
    "sim::scenarios::leases::a_lease_is_not_renewed_for_a_cleanup",
    "sim::scenarios::marks::a_burst",
    "sim::scenarios::marks::an_hour",
    "sim::scenarios::marks::many_long_calls",
    "sim::scenarios::outages::overload_costs",
    "sim::schedules::each_planted_flaw",
];

/// These tests have further cases with all features, so both tiers run them.
const DEPEND_ON_FEATURES: &[&str] = &[
    "stores::redis::urls::tests::urls_are_read_as_people_paste_them",
    "stores::registry::tests::a_store_whose_feature_is_off_names_it",
];

const LEFT_OUT: &str = "\
This was the quick tier. It left out:
  PostgreSQL, MySQL, etcd, ZooKeeper, Kubernetes, TLS, Sentinel, Cluster and Redlock    cargo xtask test <store>
  all of those, the command, the example service, clock faults, doc tests,
  the longest tests, the macros' shapes and messages, lints, older Rust, other systems
  and released programs                                                                 cargo xtask test all";

const LINTS: &[Step<'_>] = &[
    ("formatting", "cargo fmt --all --check"),
    (
        "formatting of the comparison",
        "cargo fmt --all --manifest-path benches/Cargo.toml --check",
    ),
    (
        "formatting of the fuzz targets",
        "cargo fmt --manifest-path fuzz/Cargo.toml --check",
    ),
    (
        "formatting of the ORM examples",
        "cargo fmt --manifest-path examples/orms/Cargo.toml --check",
    ),
    (
        "formatting of the application with its own TLS",
        "cargo fmt --manifest-path tests/applications/own_tls/Cargo.toml --check",
    ),
    (
        "clippy",
        cargo!(clippy "--all-targets -- --deny warnings --deny deprecated"),
    ),
    (
        "links",
        "lychee --offline --include-fragments --no-progress *.md docs distlock-*/**/*.md examples/**/*.md fuzz/*.md tests/*/*.md",
    ),
    (
        "licences and sources",
        "cargo-deny --workspace --all-features check licenses sources",
    ),
    ("workflow", "actionlint"),
];

const FULL: &[Step<'_>] = &[
    (
        "documentation",
        cargo!("RUSTDOCFLAGS=-Dwarnings"; doc "--no-deps"),
    ),
    (
        "clippy without default features",
        "cargo clippy --package distlock --no-default-features -- --deny warnings",
    ),
    (
        "clippy with default features",
        "cargo clippy --features api --all-targets -- --deny warnings",
    ),
    (
        "advisories",
        "cargo-deny --workspace --all-features check advisories",
    ),
    (
        "simulated schedules",
        cargo!("SIM_COUNT=3000"; test "--lib -- sim::schedules::no_promise"),
    ),
    (
        "fuzz targets",
        "RUSTFLAGS=--cfg=fuzzing cargo clippy --manifest-path fuzz/Cargo.toml --no-default-features -- --deny warnings",
    ),
    ("dashboard and alerts", cargo!(test "--test prometheus")),
    (
        "packages",
        "cargo package --no-verify --allow-dirty -p distlock-duration -p distlock-macros -p distlock-runtime -p distlock -p distlock-cli",
    ),
    (
        "clippy on the comparison",
        "cargo clippy --manifest-path benches/Cargo.toml --target-dir target --workspace --all-targets -- --deny warnings",
    ),
    (
        "tests of the comparison",
        "cargo test --manifest-path benches/Cargo.toml --target-dir target",
    ),
    (
        "clippy on the ORM examples",
        "cargo clippy --manifest-path examples/orms/Cargo.toml --target-dir target --all-targets -- --deny warnings",
    ),
    (
        "ORM examples",
        "cargo test --manifest-path examples/orms/Cargo.toml --target-dir target",
    ),
    (
        "an application with its own TLS",
        "cargo run --manifest-path tests/applications/own_tls/Cargo.toml --target-dir target",
    ),
    (
        "kills on files",
        cargo!("PORTABLE_KILLS=500"; test "--test portable -- kills::"),
    ),
    ("load", cargo!(test "--test load -- --test-threads 1")),
    (
        "ten years of a job",
        cargo!("SIM_COUNT=10"; test "--lib -- sim::jobs::five_replicas"),
    ),
    ("drill", "examples/drill --quick"),
    (
        "faulty store: release",
        "distlock-robustness --plant release-without-check",
    ),
    (
        "faulty store: lease",
        "distlock-robustness --plant short-lease",
    ),
    (
        "faulty store: renewal",
        "distlock-robustness --plant renewal-error-ignored",
    ),
    (
        "faulty store: prefix",
        "distlock-robustness --plant other-prefix",
    ),
    (
        "faulty store: mark",
        "distlock-robustness --plant mark-not-read",
    ),
    (
        "faulty store: result",
        "distlock-robustness --plant save-without-check --minutes 2",
    ),
];

/// `full` lints each of these features alone.
const FEATURES: &[&str] = &[
    "file",
    "tower",
    "postgres",
    "postgres-no-provider",
    "mysql",
    "etcd",
    "zookeeper",
    "kubernetes",
];

const REDIS_TOPOLOGIES: &[&str] = &["single", "sentinel", "cluster", "redlock"];

/// Two run at a time, so each one that needs much of the processor stands beside a light one.
const TOPOLOGIES: &[&str] = &[
    "single",
    "etcd",
    "sentinel",
    "postgres",
    "cluster",
    "mysql",
    "redlock",
    "kubernetes",
    "file",
    "zookeeper",
];

const FIXED_SEED: &str = "--minutes 0.25 --seed 1";

/// Runs the default members, without the features that need further servers.
pub(crate) fn quick() -> Result<(), String> {
    needs::install(&["quick"])?;
    // With a test among the targets, the programs get the same features as in `cargo test`.
    let build = format!("cargo build --features api --bins {QUICK_PROGRAMS}");
    in_order(&[("build", &build)])?;
    // These tests mostly wait, so the unit tests are built meanwhile.
    side_by_side(
        || in_order(&[("tests", &quick_tests(QUICK_PROGRAMS))]),
        || {
            // Cargo locks the build folder. The tests need it only for a moment, so they go first.
            std::thread::sleep(Duration::from_secs(2));
            let build = format!("cargo test --features api --no-run {QUICK_UNITS}");
            in_background(&[("build of the unit tests", &build)])
        },
    )?;
    in_order(&[("unit tests", &quick_tests(QUICK_UNITS))])?;
    at_once(&[(
        "random faults",
        "distlock-robustness --topology single --no-clock-faults --minutes 0.25 --seed 1",
    )])
}

/// Returns the command that runs these targets of the quick tier.
fn quick_tests(targets: &str) -> String {
    let run = format!("cargo test --features api --quiet --no-fail-fast {targets} --");
    LONG_TESTS
        .iter()
        .fold(run, |line, test| format!("{line} --skip {test}"))
}

pub(crate) fn report_left_out() {
    println!("\n{LEFT_OUT}");
}

/// Runs all that CI checks beyond the quick tier. The checks compute, while the tests on real
/// servers mostly wait.
pub(crate) fn all() -> Result<(), String> {
    needs::install(&[STORES, &["lints", "promises"]].concat())?;
    let tests = build_stores(true)?;
    side_by_side(
        || test_stores(&tests),
        || promises::all().and_then(|()| in_background(LINTS)),
    )?;
    // The random faults have leases of 800 ms, and a compiler beside them would cause repeats.
    random_faults(TOPOLOGIES, FIXED_SEED)
}

/// Runs one of the three parts of [`all`].
pub(crate) fn part(part: &str) -> Result<(), String> {
    match part {
        "stores" => {
            needs::install(STORES)?;
            test_stores(&build_stores(true)?)?;
            random_faults(TOPOLOGIES, FIXED_SEED)
        }
        "lints" => needs::install(&[part]).and_then(|()| in_order(LINTS)),
        "promises" => needs::install(&[part]).and_then(|()| promises::all()),
        _ => Err(format!(
            "unknown part `{part}`; there are stores, lints and promises"
        )),
    }
}

/// Builds the workspace with all features. Returns the command for the tests that the quick tier
/// doesn't have.
fn build_stores(is_sample: bool) -> Result<String, String> {
    let mut quick = list(&quick_tests(&format!("{QUICK_PROGRAMS} {QUICK_UNITS}")))?;
    quick.retain(|name, _| !DEPEND_ON_FEATURES.contains(&name.as_str()));
    in_order(&[("build", cargo!(build "--bins --examples --tests"))])?;
    let run = cargo!(test "--quiet --no-fail-fast --tests --");
    let run = format!("BEHAVIOR_SAMPLE={is_sample} {run}");
    let wanted = remaining(list(&skip_missing(run.clone(), STORES))?, &quick);
    // The behaviour suite takes only one filter, but any number of tests to skip.
    let skipped = list(&run)?
        .into_iter()
        .filter(|(name, count)| *count > 0 && !wanted.contains(name));
    Ok(skipped.fold(format!("{run} --exact"), |line, (name, _)| {
        format!("{line} --skip {name}")
    }))
}

fn test_stores(tests: &str) -> Result<(), String> {
    // Clippy takes the build folder later, and a further call of cargo waits for that. So the doc
    // tests come first.
    in_order(&[
        ("documentation tests", cargo!(test "--quiet --doc")),
        ("tests", tests),
    ])?;
    at_once(&[("quickstart", "examples/quickstart")])?;
    report_missing(STORES);
    Ok(())
}

/// How many test programs have a test of each name.
type Tests = BTreeMap<String, usize>;

/// Returns the tests that a command would run.
fn list(tests: &str) -> Result<Tests, String> {
    let names = |flags: &str| match captured(&mut command(&format!(
        "{tests} --list --format terse{flags}"
    )))? {
        (true, output) => Ok(output
            .lines()
            .filter_map(|line| line.strip_suffix(": test"))
            .map(str::to_owned)
            .collect()),
        (false, output) => Err::<Vec<_>, _>(format!("the tests can't be listed:\n{output}")),
    };
    let mut found = Tests::new();
    for name in names("")? {
        *found.entry(name).or_default() += 1;
    }
    for name in names(" --ignored")? {
        found.entry(name).and_modify(|count| *count -= 1);
    }
    Ok(found)
}

/// A name that several programs have stays, unless all of them are `done`.
fn remaining(all: Tests, done: &Tests) -> Vec<String> {
    all.into_iter()
        .filter(|(name, count)| count > done.get(name).unwrap_or(&0))
        .map(|(name, _)| name)
        .collect()
}

/// Runs the tests of one store, with only its features. In `it`, the tests of Redis are those that
/// name no other store.
pub(crate) fn store(store: &str) -> Result<(), String> {
    let (features, it, topologies): (&str, &str, &[&str]) = match store {
        // Without further features, `it` has only the tests that need no server. The simulation
        // takes the place of random faults.
        "memory" => {
            return in_order(&[(
                "tests",
                "cargo test --features api --quiet --no-fail-fast --tests -- --skip redis::",
            )]);
        }
        "file" => ("", "file::", &[store]),
        "redis" => (
            "redis,tls,new-servers",
            "--skip project::",
            REDIS_TOPOLOGIES,
        ),
        "mysql" => (store, store, &[store]),
        "postgres" => (store, "postgres http::sqlx::", &[store]),
        "etcd" | "zookeeper" | "kubernetes" => (store, "coordination::", &[store]),
        _ => {
            return Err(format!(
                "unknown store `{store}`; there are memory, file, {}",
                STORES.join(", ")
            ));
        }
    };
    needs::install(&[store])?;
    if store == "kubernetes" && needs::is_missing(store) {
        return Err(
            "the API server of Kubernetes comes from conda-forge; install micromamba".to_owned(),
        );
    }
    let features = format!("api,{features}");
    let test = format!("cargo test --quiet --features={features}");
    in_order(&[
        (
            "build",
            &format!(
                "cargo build --features={features} --test behavior --test it --bin distlock-robustness"
            ),
        ),
        (
            "unit tests",
            &format!("cargo test --features={features} --lib -- --quiet stores::{store}::"),
        ),
        (
            "behaviour suite",
            &format!("BEHAVIOR_STORE={store} {test} --test behavior"),
        ),
        (
            "tests",
            &skip_missing(format!("{test} --test it -- {it}"), &[store]),
        ),
    ])?;
    random_faults(topologies, FIXED_SEED)?;
    report_missing(&[store]);
    Ok(())
}

/// The stores with servers from conda-forge, their tests in `it` that need those, and the servers.
const OF_CONDA: [[&str; 3]; 2] = [
    ["redis", "redis::native::", "Valkey 9 and Redis 8"],
    ["kubernetes", "coordination::kubernetes::", "Kubernetes"],
];

fn missing(stores: &[&str]) -> impl Iterator<Item = [&'static str; 3]> {
    OF_CONDA
        .into_iter()
        .filter(|[store, ..]| stores.contains(store) && needs::is_missing(store))
}

/// The behaviour suite lists such tests as ignored by itself.
fn skip_missing(line: String, stores: &[&str]) -> String {
    missing(stores).fold(line, |line, [_, tests, _]| format!("{line} --skip {tests}"))
}

fn report_missing(stores: &[&str]) {
    missing(stores)
        .for_each(|[.., servers]| println!("NOT RUN without micromamba: the tests on {servers}"));
}

/// Runs two topologies at a time. More would starve each other on two cores.
fn random_faults(topologies: &[&str], options: &str) -> Result<(), String> {
    let step = |topology| {
        (
            format!("random faults: {topology}"),
            format!("distlock-robustness --topology {topology} {options}"),
        )
    };
    let is_installed =
        |topology: &&&str| **topology != "kubernetes" || !needs::is_missing(topology);
    let steps: Vec<_> = topologies.iter().filter(is_installed).map(step).collect();
    let steps: Vec<_> = steps
        .iter()
        .map(|(name, line)| (name.as_str(), line.as_str()))
        .collect();
    steps.chunks(2).try_for_each(at_once)
}

/// Runs the simulation and the random faults with seeds that no run has had.
pub(crate) fn new_seeds() -> Result<(), String> {
    needs::install(STORES)?;
    in_order(&[
        ("build", cargo!(build "--bin distlock-robustness")),
        (
            "simulation",
            cargo!("SIM_SECONDS=60"; test "--lib -- sim::schedules::no_promise --nocapture"),
        ),
    ])?;
    report_missing(&["kubernetes"]);
    random_faults(TOPOLOGIES, "--minutes 3")
}

pub(crate) fn full() -> Result<(), String> {
    needs::install(&[STORES, &["lints", "promises", "compare", "full"]].concat())?;
    quick()?;
    test_stores(&build_stores(false)?)?;
    in_order(LINTS)?;
    promises::all()?;
    setups::record_and_compare(&[promises::RELEASED])?;
    new_seeds()?;
    let mysqld = format!("DISTLOCK_MYSQLD={}", needs::program("mysqld").display());
    in_order(&[(
        "MySQL",
        &format!(
            "{mysqld} {}",
            // The skipped tests use settings that only MariaDB has.
            cargo!(test "--quiet --test behavior --test it -- mysql --skip galera --skip mariadb")
        ),
    )])?;
    timed("the oldest redis", promises::oldest_redis)?;
    timed("Windows", windows::test)?;
    timed("planted faults", || plant::all(""))?;
    for feature in FEATURES {
        let line = format!(
            "cargo clippy -p distlock --no-default-features --features {feature} -- --deny warnings"
        );
        in_order(&[(&format!("`{feature}` alone"), &line)])?;
    }
    in_order(FULL)
}

/// Makes faults at random, and checks what happened.
pub(crate) fn robustness(options: &[&str]) -> Result<(), String> {
    succeed(&mut command(cargo!(build "--bin distlock-robustness")))?;
    succeed(command("distlock-robustness").args(options))
}

/// Builds and runs the comparison.
pub(crate) fn compare(options: &[&str]) -> Result<(), String> {
    const MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../benches/Cargo.toml");
    needs::install(&[STORES, &["compare"]].concat())?;
    succeed(
        cargo()
            .args([
                "run",
                "--release",
                "--manifest-path",
                MANIFEST,
                "--target-dir",
                TARGET,
                "--",
            ])
            .args(options),
    )
}

#[test]
fn only_tests_that_have_run_everywhere_are_left_out() {
    let tests = |counts: &[(&str, usize)]| {
        counts
            .iter()
            .map(|(name, count)| ((*name).to_owned(), *count))
            .collect()
    };
    let all = tests(&[
        ("done", 1),
        ("ignored", 0),
        ("ignored_before", 1),
        ("new", 1),
        ("twice", 2),
    ]);
    let done = tests(&[("done", 1), ("ignored_before", 0), ("twice", 1)]);
    assert_eq!(remaining(all, &done), ["ignored_before", "new", "twice"]);
}
