//! The test tiers: `cargo xtask check`, `test`, `test stores` and `test <store>`.
//!
//! A tier first builds everything that it needs. It then runs the CPU-bound tests, and finally the
//! tests that use servers. This order prevents a compiler or a simulation from starving the
//! servers.

use crate::command::built;
use crate::lints;
use crate::needs::{self, MIN_REDIS_VERSION, STORES};
use crate::programs::{self, ALL_FEATURES, DEFAULT_FEATURES, Program};
use crate::robustness::{self, FIXED_SEED, REDIS_TOPOLOGIES};
use crate::run::{Run, two_at_a_time};
use crate::suites::GATE_PROGRAMS;
use crate::suites::Suite::{Gate, Long};

/// If this variable is `true`, the quick tier uses the build and the servers of `test stores`.
const WITH_ALL_FEATURES: &str = "XTASK_ALL_FEATURES";

/// The integration test programs that the quick tier runs in addition to the unit tests.
const QUICK_PROGRAMS: &[&str] = &["behavior", "it", "recipes"];

const LEFT_OUT: &str = "\
This was the quick tier, and its whole output is in target/logs. It left out:
  doc tests                                                                             cargo test --doc
  PostgreSQL, MySQL, etcd, ZooKeeper, Kubernetes, TLS, Sentinel, Cluster and Redlock    cargo xtask test <store>
  the tests of the Redis client itself, and random faults                               cargo xtask test redis
  the command, the macros' shapes and messages, lints and released programs             cargo xtask test all
  long simulations, the tests that race a clock, the example services, other systems    cargo xtask long";

/// The tests that need servers from conda-forge. Each entry is a store, a test module in the `it`
/// program, and the names of the servers.
const OF_CONDA: [[&str; 3]; 4] = [
    ["redis", "stores::redis::native::", "Valkey 9 and Redis 8"],
    ["redis", "stores::redis::redis_6::", "Redis 6.2"],
    [
        "kubernetes",
        "stores::coordination::kubernetes::",
        "Kubernetes",
    ],
    [
        "kubernetes",
        "releases::frozen::kubernetes::",
        "Kubernetes with old data",
    ],
];

/// Checks the formatting, runs Clippy, and runs the tests of the quick tier that need no server.
pub(crate) fn check(run: &Run) {
    // Developers run this command after each edit, so incremental compilation pays off.
    let incremental = |line| format!("CARGO_INCREMENTAL=1 {line}");
    lints::formatting(run);
    run.command("Clippy", &incremental(lints::CLIPPY));

    let cargo_test = incremental(DEFAULT_FEATURES);
    if let Some(programs) = programs::build(run, "check", &cargo_test, "--tests") {
        test_quick(run, programs, |test| !test.starts_with("redis::"));
    }
}

/// Tests the default workspace members, without the features that need additional servers. Returns
/// a description of what was left out, or `None` if there is nothing to report.
pub(crate) fn quick(run: &Run) -> Option<String> {
    if std::env::var(WITH_ALL_FEATURES).is_ok_and(|value| value == "true") {
        let programs = build_gate(run, "quick", Behavior::Sample)?;
        test_quick(run, programs, servers_for(STORES));
        return None;
    }

    // A missing Redis is only an error in CI. Elsewhere, the behaviour suite skips its Redis tests.
    if needs::is_ci() && !needs::provide(run, &["quick"]) {
        return None;
    }
    let redis = needs::install(&["quick"]);
    if let Err(why) = &redis {
        println!("Going on without Redis, because {why}.");
    }

    let programs = programs::build(run, "quick", DEFAULT_FEATURES, "--tests")?;
    test_quick(run, programs, |_| true);

    let mut left_out = vec![LEFT_OUT.to_owned()];
    if !cfg!(target_os = "linux") {
        left_out.push(
            "It also left out the tests that need Linux. tests/README.md lists them.".to_owned(),
        );
    }

    if let Err(why) = redis {
        left_out.push(format!(
            "It also left out the tests on Redis, because {why}.\n\
             To run them, put redis-server {MIN_REDIS_VERSION} or later on the PATH: `apt-get install redis-server`, \
             `brew install redis`,\nor without root, the package `redis-server` of conda-forge."
        ));
    }
    Some(left_out.join("\n\n"))
}

fn test_quick(run: &Run, mut programs: Vec<Program>, is_wanted: impl Fn(&str) -> bool + Sync) {
    programs.retain(|program| program.is_unit || QUICK_PROGRAMS.contains(&&*program.name));
    in_phases(programs, |program| program.test(run, &[Gate], &is_wanted));
}

/// Whether to run the whole behaviour suite on every variant of a store, or only a sample.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Behavior {
    Sample,
    Whole,
}

impl Behavior {
    pub(crate) fn variable(self) -> String {
        format!("BEHAVIOR_SAMPLE={}", self == Behavior::Sample)
    }
}

/// Runs the gate's tests with all features. It skips the programs that the quick tier has already
/// tested in the same run.
pub(crate) fn stores(run: &Run, behavior: Behavior) {
    let Some(mut programs) = build_gate(run, "stores", behavior) else {
        return;
    };
    programs.extend(build_interleavings(run));

    let build = "cargo build --workspace --all-features --example quickstart";
    if run.command("quickstart: build", build) {
        run.quiet_command("quickstart", &built("examples/quickstart"));
    }

    let has_server = servers_for(STORES);
    programs.retain(|program| !program.has_run(run));

    // The doc tests mostly wait for leases to expire, so they run alongside the other programs.
    std::thread::scope(|scope| {
        scope.spawn(|| programs::test_docs(run, ALL_FEATURES));
        in_phases(programs, |program| program.test(run, &[Gate], &has_server));
    });
}

/// Installs all servers, and builds the gate's test programs with all features.
fn build_gate(run: &Run, tier: &str, behavior: Behavior) -> Option<Vec<Program>> {
    if !needs::provide(run, STORES) {
        return None;
    }
    let cargo_test = format!("{} {ALL_FEATURES}", behavior.variable());
    programs::build(run, tier, &cargo_test, &GATE_PROGRAMS.join(" "))
}

/// Builds the loom models, which have their own small workspace.
pub(crate) fn build_interleavings(run: &Run) -> Vec<Program> {
    let cargo_test =
        "cargo test --manifest-path tests/interleavings/Cargo.toml --target-dir target";
    programs::build(run, "interleavings", cargo_test, "--tests").unwrap_or_default()
}

/// Runs the gate's tests that need no server. There are no random fault injection tests for the
/// in-memory store, because the simulation serves that purpose.
pub(crate) fn memory(run: &Run) {
    if let Some(programs) = programs::build(run, "memory", DEFAULT_FEATURES, "--tests") {
        in_phases(programs, |program| {
            program.test(run, &[Gate], |test| !test.starts_with("redis::"));
        });
    }
}

/// Runs the tests of both suites for one store, with only that store's features enabled. `store` is
/// either `file` or one of [`STORES`].
pub(crate) fn store(run: &Run, store: &str) {
    // `words` holds the name filters that select this store's tests in the `it` program. The Redis
    // filter matches every test, because most of them can use Redis.
    let (words, topologies): (&[&str], &[&str]) = match store {
        "file" => (&["file::"], &[store]),
        "redis" => (&[""], REDIS_TOPOLOGIES),
        "postgres" => (&[store, "http::sqlx::"], &[store]),
        "mysql" => (&[store], &[store]),
        _ => (&["coordination::", "releases::"], &[store]),
    };

    if !needs::provide(run, &[store]) {
        return;
    }
    if store == "kubernetes" && needs::is_missing(store) {
        let why = "the API server of Kubernetes comes from conda-forge; install micromamba";
        run.step(store, &run.invocation, || Err::<(), _>(why.to_owned()));
        return;
    }

    let cargo_test = format!("BEHAVIOR_STORE={store} {}", cargo_test_for(store));
    let Some(programs) = programs::build(run, store, &cargo_test, "--bins --tests") else {
        return;
    };

    let has_server = servers_for(&[store]);
    in_phases(programs, |program| match &*program.name {
        "distlock_runtime" => {
            program.test(run, &[Gate, Long], |test| {
                test.starts_with(&format!("builtin::{store}::"))
            });
        }
        "behavior" => program.test(run, &[Gate, Long], |_| true),
        "it" => program.test(run, &[Gate, Long], |test| {
            has_server(test) && words.iter().any(|word| test.contains(word))
        }),
        _ => {}
    });
    robustness::test(run, topologies, FIXED_SEED);
}

/// Returns the command that builds the tests with only the features of `store`.
pub(crate) fn cargo_test_for(store: &str) -> String {
    match store {
        "redis" => format!("{DEFAULT_FEATURES} --features redis,tls,new-servers"),
        _ => format!("{DEFAULT_FEATURES} --features {store}"),
    }
}

/// The phase in which a test program runs. Programs in different phases never run at the same time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// Unit tests, simulations and compilers, which are CPU-bound.
    Computing,
    /// Tests that run in real time. The harness starts each one when the machine has spare
    /// capacity.
    Servers,
    /// Tests whose leases are too short for a machine under load.
    ShortLeases,
}

impl Phase {
    fn of(program: &Program) -> Phase {
        if program.is_unit || ["clients", "macro_parity", "year"].contains(&&*program.name) {
            Phase::Computing
        } else if ["partitions", "portable", "replicas", "service"].contains(&&*program.name) {
            Phase::ShortLeases
        } else {
            Phase::Servers
        }
    }
}

pub(crate) fn in_phases(mut programs: Vec<Program>, test: impl Fn(&Program) + Sync) {
    // Start the longest-running program of each phase first, so that the shorter ones run alongside
    // it.
    programs.sort_by_key(|program| {
        let rank = match &*program.name {
            "distlock_runtime" | "behavior" => 0,
            "it" => 1,
            _ => 2,
        };
        (Phase::of(program), rank, program.name.clone())
    });

    for phase in programs.chunk_by(|one, next| Phase::of(one) == Phase::of(next)) {
        two_at_a_time(phase, &test);
    }
}

/// Reports which servers for `stores` are missing, and returns a filter for the tests that can run
/// without them. The behaviour suite leaves out the affected tests automatically.
pub(crate) fn servers_for(stores: &[&str]) -> impl Fn(&str) -> bool + use<> {
    let mut modules = Vec::new();
    for [store, module, servers] in OF_CONDA {
        if stores.contains(&store) && needs::is_missing(store) {
            println!("NOT RUN without micromamba: the tests on {servers}");
            modules.push(module);
        }
    }
    move |test| !modules.iter().any(|module| test.starts_with(module))
}
