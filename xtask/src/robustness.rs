//! Runs the random faults of `tests/robustness`.

use crate::command::{built, command, logged};
use crate::needs;
use crate::run::{Run, two_at_a_time};

/// All topologies but `bare`, which CI runs separately. The order is from the highest load on the
/// processors to the lowest.
pub(crate) const TOPOLOGIES: &[&str] = &[
    "kubernetes",
    "zookeeper",
    "etcd",
    "postgres",
    "mysql",
    "cluster",
    "sentinel",
    "redlock",
    "file",
    "single",
];

pub(crate) const REDIS_TOPOLOGIES: &[&str] = &["cluster", "sentinel", "redlock", "single", "bare"];

pub(crate) const FIXED_SEED: &str = "--minutes 0.25 --seed 1";

/// Runs the program that was built last. Its leases are 800 ms, so nothing else may run meanwhile.
pub(crate) fn test(run: &Run, topologies: &[&str], options: &str) {
    let test_one = |topology: &&str| test_topology(run, topology, options);

    // These servers need two cores. A topology beside them would stall, and so would they.
    let is_heavy = |topology: &&str| ["kubernetes", "zookeeper"].contains(topology);
    let (heavy, light): (Vec<_>, Vec<_>) = topologies.iter().copied().partition(is_heavy);

    for topology in &heavy {
        if *topology == "kubernetes" && needs::is_missing(topology) {
            println!("NOT RUN without micromamba: the random faults on Kubernetes");
        } else {
            test_one(topology);
        }
    }
    two_at_a_time(&light, test_one);
}

fn test_topology(run: &Run, topology: &str, options: &str) {
    let line = line(&format!("--topology {topology} {options}"));
    let mut name = format!("random faults: {topology}");
    if options.contains("--no-clock-faults") {
        // CI runs one topology both ways, and each step needs its own log file.
        name.push_str(" without clock faults");
    }

    run.detailed_step(&name, &line, |step| {
        let (has_passed, output) = logged(&mut command(&line), &name)?;
        if has_passed {
            // Nobody sees the log files of CI, and many repeats or excuses may hide a fault.
            if needs::is_ci() {
                for note in output.lines().filter(|line| line.starts_with("NOTE ")) {
                    println!("{note}");
                }
            }
            return Ok(());
        }

        // A seed repeats the faults, but not their timing. So the summary quotes the causes, too.
        let is_cause = |line: &&str| line.contains("NOT PASSED:") || line.contains("IN THE END:");
        let causes = output.lines().filter(is_cause);
        step.repeats.push(line.clone());
        step.repeats
            .extend(causes.map(|cause| format!("# {}", cause.trim())));
        Err(output)
    });
}

/// Builds the program for all stores, and returns whether that has succeeded.
pub(crate) fn build(run: &Run) -> bool {
    // With a test among the targets, the dependencies have the same features as in the tests' build.
    let line = "cargo build --workspace --all-features --bin distlock-robustness --test portable";
    needs::provide(run, needs::STORES) && run.command("build of the random faults", line)
}

pub(crate) fn line(options: &str) -> String {
    format!("{} {options}", built("distlock-robustness"))
}
