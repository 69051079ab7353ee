//! `cargo xtask full`: the checks that take too long even for the long suite, split into parts that
//! can run independently.

use std::hash::{BuildHasher, RandomState};

use crate::command::{built, relative};
use crate::needs::{self, STORES};
use crate::programs::{self, ALL_FEATURES, test_selection};
use crate::run::Run;
use crate::suites::Suite::{Gate, Long};
use crate::tiers::{self, Behavior};
use crate::{lints, long, newest, oldest, plant, releases, robustness, skips, versions, windows};

type Part = fn(&Run);

pub(crate) const PARTS: &[(&str, Part)] = &[
    ("suite", whole_suite),
    ("features", features),
    ("packages", packages),
    ("tools", tools),
    ("orms", orms),
    ("applications", applications),
    ("clients", clients),
    ("coverage", |run| with_tool(run, "coverage")),
    ("editor", |run| with_tool(run, "editor")),
    ("oldest", oldest::test),
    ("newest", newest::test),
    ("release", releases::share_with_the_last),
    ("mysql", mysql),
    ("versions", versions::test),
    ("windows", windows::test),
    ("dashboard", dashboard),
    ("load", load),
    ("drill", drill),
    ("replicas", replicas),
    ("stripe", stripe),
    ("queue", queue),
    ("rates", rates),
    ("partitions", partitions),
    ("patroni", patroni),
    ("failovers", failovers),
    ("late", late_requests),
    ("simulation", simulation),
    ("new-seeds", new_seeds),
    ("faulty-stores", faulty_stores),
    ("plant", |run| plant::all(run, "")),
];

/// The command for long searches of the simulation. Optimizing the runtime takes minutes, so it
/// doesn't pay in the suites. Unlike `--release`, this keeps the debug assertions.
const OPTIMIZED: &str = "cargo test --package distlock-runtime --all-features --lib \
    --config profile.dev.package.distlock-runtime.opt-level=1";

/// `full` runs Clippy with each of these features enabled on its own.
const FEATURES: &[&str] = &[
    "file",
    "tower",
    "metrics",
    "metrics-0_25",
    "postgres",
    "postgres-no-provider",
    "mysql",
    "etcd",
    "zookeeper",
    "kubernetes",
];

/// The bugs that `tests/robustness` can inject into a store, to verify that its checks detect them.
const FAULTY_STORES: &[&str] = &[
    "release-without-check",
    "short-lease",
    "renewal-error-ignored",
    "other-prefix",
    "mark-not-read",
    "transfer-without-check",
    "save-without-check --minutes 2",
];

pub(crate) fn part(name: &str) -> Result<Part, String> {
    if let Some((_, part)) = PARTS.iter().find(|(known, _)| *known == name) {
        return Ok(*part);
    }
    let names: Vec<_> = PARTS.iter().map(|(name, _)| *name).collect();
    Err(format!(
        "unknown part `{name}`; there are {}",
        names.join(", ")
    ))
}

/// Runs the gate and the long suite, with the whole behaviour suite on every topology.
fn whole_suite(run: &Run) {
    lints::all(run);
    tiers::stores(run, Behavior::Whole);
    skips::check_gate(run);
    long::all(run, Behavior::Whole);
}

fn features(run: &Run) {
    run.command(
        "Clippy with default features",
        "cargo clippy --all-targets -- --deny warnings",
    );
    for feature in FEATURES {
        let line = format!(
            "cargo clippy -p distlock --no-default-features --features {feature} -- --deny warnings"
        );
        run.command(&format!("Clippy with `{feature}` alone"), &line);
    }
}

fn packages(run: &Run) {
    run.command(
        "rustdoc",
        "RUSTDOCFLAGS=-Dwarnings cargo doc --workspace --all-features --no-deps",
    );
    run.command("packages", "cargo package --no-verify --allow-dirty -p distlock-duration -p distlock-macros -p distlock-runtime -p distlock -p distlock-cli");
    if needs::provide(run, &["lints"]) {
        run.command("advisories", &lints::cargo_deny("advisories"));
    }
}

/// Checks the concurrency models, the fuzzers and the benchmarks.
fn tools(run: &Run) {
    lint_and_test(run, "tests/interleavings");
    run.command("Clippy: benches/weight", "cargo clippy --manifest-path benches/weight/Cargo.toml --target-dir target --all-features -- --deny warnings");
    run.command("Clippy: fuzz", "RUSTFLAGS=--cfg=fuzzing cargo clippy --manifest-path fuzz/Cargo.toml --no-default-features -- --deny warnings");
    if needs::provide(run, &["compare"]) {
        lint_and_test(run, "benches");
    }
}

fn orms(run: &Run) {
    if needs::provide(run, &["postgres"]) {
        lint_and_test(run, "examples/orms");
    }
}

/// Runs Clippy and the tests for the separate Cargo workspace in `folder`.
fn lint_and_test(run: &Run, folder: &str) {
    let workspace = format!("--manifest-path {folder}/Cargo.toml --target-dir target");
    run.command(
        &format!("Clippy: {folder}"),
        &format!("cargo clippy {workspace} --workspace --all-targets -- --deny warnings"),
    );
    test_selection(
        run,
        &format!("tests: {folder}"),
        &format!("cargo test {workspace}"),
    );
}

fn applications(run: &Run) {
    if needs::provide(run, &["redis", "postgres", "mysql", "applications"]) {
        run.command(
            "an application with its own TLS",
            "cargo run --manifest-path tests/applications/own_tls/Cargo.toml --target-dir target",
        );
        run.command(
            "an application with its own `redis`",
            "cargo run --manifest-path tests/applications/own_redis/Cargo.toml --target-dir target",
        );
        run.command(
            "an application with a self-signed Redis",
            "cargo run --manifest-path tests/applications/self_signed/Cargo.toml --target-dir target",
        );
    }
}

/// Checks that each of distlock's entry points compiles with the client libraries that CI doesn't
/// build.
fn clients(run: &Run) {
    run.command(
        "Clippy: tests/clients/more",
        "cargo clippy --manifest-path tests/clients/more/Cargo.toml --target-dir target -- --deny warnings",
    );
    let line = format!("{ALL_FEATURES} --test clients -- --ignored --test-threads 2");
    test_selection(run, "more clients", &line);
}

/// Runs the ignored tests in one module of `tests/macro_parity`, after installing the tool that
/// they need (llvm-cov or rust-analyzer).
fn with_tool(run: &Run, module: &str) {
    if needs::provide(run, &[module]) {
        let line = format!("{ALL_FEATURES} --test macro_parity -- --ignored {module}::");
        test_selection(run, module, &line);
    }
}

/// Runs the MariaDB tests against a real MySQL server.
fn mysql(run: &Run) {
    if !needs::provide(run, &[STORES, &["mysqld"]].concat()) {
        return;
    }
    let cargo_test = format!(
        "DISTLOCK_MYSQLD={} {ALL_FEATURES}",
        relative(&needs::program("mysqld"))
    );
    let programs = programs::build(
        run,
        "MySQL",
        &cargo_test,
        "--bins --test behavior --test it",
    );

    for program in programs.iter().flatten() {
        // Skip the tests that rely on MariaDB-only settings.
        program.test(run, &[Gate, Long], |test| {
            test.contains("mysql") && !test.contains("galera") && !test.contains("mariadb")
        });
    }
}

fn dashboard(run: &Run) {
    if needs::provide(run, &["quick", "alerts"]) {
        test_selection(
            run,
            "dashboard",
            &format!("{ALL_FEATURES} --test prometheus -- --ignored"),
        );
    }
}

fn load(run: &Run) {
    if needs::provide(run, STORES) {
        test_selection(
            run,
            "load",
            &format!("{ALL_FEATURES} --test load -- --test-threads 1"),
        );
    }
    test_selection(
        run,
        "kills on files",
        &format!("PORTABLE_KILLS=500 {ALL_FEATURES} --test portable -- kills::"),
    );
}

fn drill(run: &Run) {
    let build = "cargo build --workspace --all-features --example drill";
    if needs::provide(run, &["quick"]) && run.command("build of the drill", build) {
        run.command("drill", &format!("{} --quick", built("examples/drill")));
    }
}

fn replicas(run: &Run) {
    if needs::provide(run, &["redis", "postgres"]) {
        let arguments = "--test replicas -- --test-threads 2 --show-output";
        let line = format!("REPLICAS_FULL=true {ALL_FEATURES} {arguments}");
        test_selection(run, "replicas", &line);
    }
}

/// Runs the payment recipes against two third-party fakes of Stripe, and prints their measurements.
fn stripe(run: &Run) {
    if needs::provide(run, &["postgres", "stripe"]) {
        let arguments = "--test recipe_faults -- --ignored --test-threads 4 --show-output stripe::";
        run.command("Stripe", &format!("{ALL_FEATURES} {arguments}"));
    }
}

/// Runs the example's queue consumer against NATS under faults, and prints what happened to the messages.
fn queue(run: &Run) {
    if needs::provide(run, &["redis", "postgres", "queue"]) {
        let arguments = "--test recipe_faults -- --ignored --test-threads 7 --show-output queue::";
        run.command("queue consumer", &format!("{ALL_FEATURES} {arguments}"));
    }
}

/// Measures the rate limit on each store that supports it, and prints the figures.
fn rates(run: &Run) {
    if needs::provide(run, STORES) {
        let arguments = "--test recipe_faults -- --ignored --test-threads 1 --show-output rates::";
        run.command("rate limits", &format!("{ALL_FEATURES} {arguments}"));
    }
}

/// Runs all scenarios with packet loss, and prints their measurements.
fn partitions(run: &Run) {
    if needs::provide(run, &["redis", "postgres", "mysql", "etcd", "partitions"]) {
        let arguments = "--test partitions -- --include-ignored --test-threads 5 --show-output";
        run.command("partitions", &format!("{ALL_FEATURES} {arguments}"));
    }
}

fn patroni(run: &Run) {
    if needs::provide(run, &["patroni"]) {
        let arguments = "--test it -- --ignored --test-threads 2 postgres::patroni::";
        test_selection(run, "Patroni", &format!("{ALL_FEATURES} {arguments}"));
    }
}

/// Runs the manual's procedures for planned failovers, as well as abrupt failovers of Redis, and
/// prints their measurements.
fn failovers(run: &Run) {
    if !needs::provide(run, &[STORES, &["failovers"]].concat()) {
        return;
    }

    let tests = format!("{ALL_FEATURES} --test it -- --ignored --show-output planned_failovers::");
    run.command("planned failovers", &tests);

    let mysqld = versions::binary("mysql-server", "8.4", "mysqld");
    let on_mysql = format!("DISTLOCK_MYSQLD={mysqld} {tests}mysql");
    run.command("planned failover on MySQL", &on_mysql);
}

/// Runs every case in the table of late requests, one store at a time.
fn late_requests(run: &Run) {
    if !needs::provide(run, STORES) {
        return;
    }

    let arguments = "--test behavior -- --include-ignored --test-threads 4 ::late::";
    for store in STORES {
        let variables = format!("LATE_CASES=all BEHAVIOR_STORE={store}");
        test_selection(
            run,
            &format!("late requests on {store}"),
            &format!("{variables} {ALL_FEATURES} {arguments}"),
        );
    }
}

fn simulation(run: &Run) {
    test_selection(
        run,
        "generated programs",
        &format!("SIM_COUNT=50000 {OPTIMIZED} -- sim::programs::search::no_program"),
    );
    test_selection(
        run,
        "generated jobs",
        &format!("SIM_COUNT=10000 {OPTIMIZED} -- sim::jobs::random::no_history"),
    );
    test_selection(
        run,
        "ten years of a job",
        &format!("SIM_COUNT=10 {OPTIMIZED} -- --ignored sim::jobs::five_replicas"),
    );
}

/// Runs the simulation and the random fault injection tests with new random seeds.
pub(crate) fn new_seeds(run: &Run) {
    test_selection(
        run,
        "generated programs with new seeds",
        &format!("SIM_SECONDS=600 {OPTIMIZED} -- sim::programs::search::no_program --show-output"),
    );
    test_selection(
        run,
        "generated hang-ups with new seeds",
        &format!("SIM_SECONDS=120 {OPTIMIZED} -- sim::programs::search::no_hang_up --show-output"),
    );
    test_selection(
        run,
        "generated jobs with new seeds",
        &format!("SIM_SECONDS=300 {OPTIMIZED} -- sim::jobs::random::no_history --show-output"),
    );
    if robustness::build(run) {
        // Choose the seed here, so that it appears in the command for reproducing a failure.
        let seed = RandomState::new().hash_one(()) % 100_000;
        robustness::test(
            run,
            robustness::TOPOLOGIES,
            &format!("--minutes 3 --seed {seed}"),
        );
    }
}

fn faulty_stores(run: &Run) {
    if robustness::build(run) {
        for fault in FAULTY_STORES {
            run.quiet_command(
                &format!("faulty store: {fault}"),
                &robustness::line(&format!("--plant {fault}")),
            );
        }
    }
}

#[test]
fn tests_excluded_from_ci_are_assigned_to_an_existing_xtask_command() -> Result<(), String> {
    for exception in skips::EXCEPTIONS {
        part(exception.tier.trim_start_matches("full "))?;
    }
    Ok(())
}
