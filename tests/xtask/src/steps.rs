//! The steps of `cargo xtask test` and `cargo xtask full`, in the order in which a mistake is cheapest to find.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use crate::{conda, needs};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const TARGET: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target");

/// All steps share one target folder and, within the workspace, one set of features, so that nothing is built twice.
struct Step {
    name: &'static str,
    /// A call of cargo, or of a program that a step before has built.
    command: &'static str,
    env: &'static [(&'static str, &'static str)],
}

/// Steps that run side by side, because they mostly wait.
type Group = &'static [Step];

const GROUPS: &[Group] = &[
    &[Step { name: "formatting", command: "cargo fmt --all --check", env: &[] }],
    &[Step {
        name: "clippy",
        command: "cargo clippy --workspace --all-targets --all-features -- --deny warnings",
        env: &[],
    }],
    &[Step {
        name: "clippy without default features",
        command: "cargo clippy --package distlock --no-default-features -- --deny warnings",
        env: &[],
    }],
    &[Step {
        name: "documentation",
        command: "cargo doc --workspace --all-features --no-deps",
        env: &[("RUSTDOCFLAGS", "--deny warnings")],
    }],
    &[Step {
        name: "unit and integration tests",
        command: "cargo test --workspace --all-features --lib --bins --examples --tests -- --skip postgres:: --skip native::",
        env: &[],
    }],
    // Its servers need more of the machine. Beside them, tests of short leases would have too little time.
    &[Step {
        name: "tests of PostgreSQL",
        command: "cargo test --workspace --all-features --lib --bins --examples --tests -- postgres::",
        env: &[("RUST_TEST_THREADS", "6")],
    }],
    // These are left out of a plain `cargo test`, since they take minutes.
    &[Step {
        name: "ui tests, exact tests",
        command: "cargo test --workspace --all-features --test ui --test exact",
        env: &[],
    }],
    &[Step {
        name: "simulated schedules",
        command: "cargo test --workspace --all-features --lib -- sim::schedules::no_promise --nocapture",
        env: &[("SIM_COUNT", "3000")],
    }],
    &[Step {
        name: "behaviour of every store",
        command: "cargo test --workspace --all-features --test behavior",
        env: &[],
    }],
    &[Step { name: "documentation tests", command: "cargo test --workspace --all-features --doc", env: &[] }],
    // Without a build, which the tests have done.
    &[Step {
        name: "packages",
        command: "cargo package --no-verify --allow-dirty --package distlock-macros --package distlock-runtime --package distlock",
        env: &[],
    }],
    // As the README has it.
    &[Step { name: "quickstart example", command: "cargo run --example quickstart", env: &[] }],
    &[Step {
        name: "programs for the next two",
        command: "cargo build --workspace --all-features --bin distlock-robustness --example drill",
        env: &[],
    }],
    &[
        // Fails unless each order is charged once with all lines of defence, and some are charged twice without.
        Step { name: "drill, in short", command: "examples/drill --quick --seed 1", env: &[] },
        Step { name: "a minute of faults", command: "distlock-robustness --minutes 1 --seed 1", env: &[] },
    ],
    // The comparison is a workspace of its own.
    &[Step {
        name: "formatting of the comparison",
        command: "cargo fmt --manifest-path tests/compare/Cargo.toml --check",
        env: &[],
    }],
    &[Step {
        name: "clippy on the comparison",
        command: "cargo clippy --manifest-path tests/compare/Cargo.toml --all-targets -- --deny warnings",
        env: &[("CARGO_TARGET_DIR", TARGET)],
    }],
];

/// What `full` adds, beside the oldest `redis` and Rust.
const FULL: &[Step] = &[
    Step {
        name: "semver",
        command: "cargo semver-checks --package distlock --package distlock-runtime --all-features --baseline-rev a0b90d8 --release-type minor",
        env: &[],
    },
    Step {
        name: "tests of the comparison",
        command: "cargo test --manifest-path tests/compare/Cargo.toml",
        env: &[("CARGO_TARGET_DIR", TARGET)],
    },
    Step {
        name: "new seeds: simulation",
        command: "cargo test --workspace --all-features --lib -- sim::schedules::no_promise --nocapture",
        env: &[("SIM_SECONDS", "60")],
    },
    Step { name: "new seeds: drill", command: "examples/drill --quick", env: &[] },
    Step { name: "soak", command: "distlock-robustness --minutes 10", env: &[] },
    Step {
        name: "planted: release",
        command: "distlock-robustness --topology single --plant release-without-check",
        env: &[],
    },
    Step { name: "planted: lease", command: "distlock-robustness --topology single --plant short-lease", env: &[] },
    Step {
        name: "planted: renewal",
        command: "distlock-robustness --topology single --plant renewal-error-ignored",
        env: &[],
    },
    Step {
        name: "planted: result",
        command: "distlock-robustness --topology single --minutes 2 --plant save-without-check",
        env: &[],
    },
];

type Times = Vec<(&'static str, Duration)>;

pub(crate) fn test() -> Result<(), String> {
    with_times(run_steps)
}

pub(crate) fn full() -> Result<(), String> {
    if !needs::runs("cargo-semver-checks", "--version") {
        return Err("`full` needs `cargo install cargo-semver-checks --locked`".to_owned());
    }
    with_times(|times| {
        run_steps(times)?;
        timed(times, "the oldest Rust", run_on_oldest_rust)?;
        timed(times, "an application with its own redis", run_application)?;
        FULL.iter().try_for_each(|step| timed(times, step.name, || step.run()))
    })
}

/// Runs steps until one fails. Prints at the end how long each one took.
fn with_times(run: fn(&mut Times) -> Result<(), String>) -> Result<(), String> {
    let mut times = Vec::new();
    let outcome = run(&mut times);
    println!("\ntime per step:");
    for (name, time) in &times {
        println!("  {:>7.1}s  {name}", time.as_secs_f64());
    }
    outcome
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

/// Cargo sets CARGO for what it runs, so that the same toolchain is used again.
fn cargo() -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // These describe xtask itself. Build scripts watch them, so they would rebuild what a plain `cargo test` has built.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            cargo.env_remove(name);
        }
    }
    cargo
}

/// The folder of the programs that cargo builds, this one among them.
fn built() -> PathBuf {
    std::env::current_exe().ok().and_then(|this| this.parent().map(Path::to_owned)).unwrap_or_default()
}

fn run_steps(times: &mut Times) -> Result<(), String> {
    timed(times, "what the tests need", || needs::install_missing().and_then(|()| conda::install_servers().map(drop)))?;
    for group in GROUPS {
        match group {
            [step] => timed(times, step.name, || step.run())?,
            steps => run_side_by_side(steps, times)?,
        }
    }
    timed(times, "tests of Valkey 9 and Redis 8", test_new_servers)
}

fn test_new_servers() -> Result<(), String> {
    let mut tests = cargo();
    tests.current_dir(ROOT).args(["test", "--workspace", "--all-features", "--test", "it", "--", "native::"]);
    if conda::install_servers()? {
        return needs::succeed(&mut tests);
    }
    println!("\n==> NOT RUN, because there is no micromamba to install their servers:");
    needs::succeed(tests.arg("--list"))?;
    let is_ci = std::env::var("CI").is_ok_and(|ci| ci == "true");
    if is_ci { Err("CI must run all tests; install micromamba".to_owned()) } else { Ok(()) }
}

fn run_on_oldest_rust() -> Result<(), String> {
    let cargo = conda::install("rust", env!("CARGO_PKG_RUST_VERSION"), "cargo")?.ok_or("it needs micromamba")?;
    for command in ["run --example quickstart", "check --package distlock --all-features"] {
        let mut old = Command::new(&cargo);
        // This build of Rust would otherwise look for conda's own linker.
        old.env("RUSTC", cargo.with_file_name("rustc")).env("RUSTFLAGS", "-C linker=cc");
        old.env("CARGO_TARGET_DIR", format!("{TARGET}/oldest-rust"));
        needs::succeed(old.current_dir(ROOT).args(command.split(' ')).arg("--locked"))?;
    }
    Ok(())
}

/// Runs an application that depends on `redis` itself: on the version in our lock file, and on the oldest one that we allow.
fn run_application() -> Result<(), String> {
    const MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/application/Cargo.toml");
    let newest = version_after("name = \"redis\"\nversion = ", include_str!("../../../Cargo.lock"))?;
    let oldest = version_after("\nredis = { version = ", include_str!("../../../Cargo.toml"))?;
    for version in [newest, oldest] {
        println!("\n==> an application with redis {version}");
        needs::succeed(cargo().args(["update", "--manifest-path", MANIFEST, "redis", "--precise", version]))?;
        needs::succeed(cargo().args(["run", "--manifest-path", MANIFEST, "--target-dir", TARGET]))?;
    }
    Ok(())
}

/// The version in quotes that follows a text.
fn version_after<'a>(text: &str, file: &'a str) -> Result<&'a str, String> {
    let rest = file.split_once(text).map(|(_, rest)| rest);
    rest.and_then(|rest| rest.split('"').nth(1)).ok_or_else(|| format!("there is no version after `{text}`"))
}

/// Runs steps at the same time. Each prints all that it has to say when it ends.
fn run_side_by_side(steps: Group, times: &mut Times) -> Result<(), String> {
    let run = |step: &'static Step| {
        let mut times = Vec::new();
        let outcome = timed(&mut times, step.name, || step.run_quietly());
        (times, outcome)
    };
    let ended: Vec<_> = thread::scope(|scope| {
        let running: Vec<_> = steps.iter().map(|step| scope.spawn(move || run(step))).collect();
        let panicked = |_| (Vec::new(), Err("a step panicked".to_owned()));
        running.into_iter().map(|step| step.join().unwrap_or_else(panicked)).collect()
    });
    ended.into_iter().try_for_each(|(time, outcome)| {
        times.extend(time);
        outcome
    })
}

fn timed(times: &mut Times, name: &'static str, work: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    let begin = Instant::now();
    let outcome = work();
    times.push((name, begin.elapsed()));
    outcome.map_err(|why| format!("step `{name}` failed: {why}"))
}

impl Step {
    fn command(&self) -> Command {
        println!("\n==> {}: {}", self.name, self.command);
        let mut words = self.command.split(' ');
        let mut command = match words.next() {
            Some("cargo") | None => cargo(),
            Some(program) => Command::new(built().join(program)),
        };
        command.current_dir(ROOT).args(words).envs(self.env.iter().copied());
        command
    }

    fn run(&self) -> Result<(), String> {
        needs::succeed(&mut self.command())
    }

    fn run_quietly(&self) -> Result<(), String> {
        let output = self.command().output().map_err(|why| format!("it can't be started: {why}"))?;
        let (text, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        println!("\n==> {} has ended:\n{errors}\n{text}", self.name);
        if output.status.success() { Ok(()) } else { Err(format!("it ended with {}", output.status)) }
    }
}
