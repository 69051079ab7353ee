//! Runs the random fault injection tests in `tests/robustness`.

use crate::command::{built, command, logged};
use crate::needs;
use crate::run::{Run, two_at_a_time};

/// All topologies except `bare`. They are ordered from highest to lowest CPU load.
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

/// Runs the robustness program, which must already be built. Its leases are only 800 ms, so don't
/// run builds or other tests at the same time.
pub(crate) fn test(run: &Run, topologies: &[&str], options: &str) {
    let test_one = |topology: &&str| test_topology(run, topology, options);

    // Run the Kubernetes and ZooKeeper topologies alone. Each needs two cores, so running another
    // topology at the same time would make both stall.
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
        // Use a different name, because the long suite runs one topology both with and without
        // clock faults, and each run needs its own log file.
        name.push_str(" without clock faults");
    }

    run.detailed_step(&name, &line, |step| {
        let (has_passed, output) = logged(&mut command(&line), &name)?;
        if has_passed {
            // Print the `NOTE` lines in CI, where nobody reads the log files. They show how often
            // an injected fault caused repeated work or a tolerated violation, and high counts may
            // hide a bug.
            if needs::is_ci() {
                for note in output.lines().filter(|line| line.starts_with("NOTE ")) {
                    println!("{note}");
                }
            }
            return Ok(());
        }

        // Include the causes of the failure in the summary. A rerun may not fail in the same way,
        // because the seed reproduces the faults but not their timing.
        let is_cause = |line: &&str| line.contains("NOT PASSED:") || line.contains("IN THE END:");
        let causes = output.lines().filter(is_cause);
        step.repeats.push(line.clone());
        step.repeats
            .extend(causes.map(|cause| format!("# {}", cause.trim())));
        Err(output)
    });
}

/// Builds the robustness program with all stores, and returns whether the build succeeded.
pub(crate) fn build(run: &Run) -> bool {
    // Include a test target, so that the dependencies get the same features as in the test build.
    let line = "cargo build --workspace --all-features --bin distlock-robustness --test portable";
    needs::provide(run, needs::STORES) && run.command("build of the random faults", line)
}

pub(crate) fn line(options: &str) -> String {
    format!("{} {options}", built("distlock-robustness"))
}
