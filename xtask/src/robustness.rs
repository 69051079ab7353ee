//! Runs the random faults of `tests/robustness`.

use crate::command::built;
use crate::needs;
use crate::run::{Run, two_at_a_time};

/// All topologies but `bare`, which the quick tier runs. The order is from the highest load on the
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
    let test_one = |topology: &&str| {
        run.quiet_command(
            &format!("random faults: {topology}"),
            &line(&format!("--topology {topology} {options}")),
        );
    };

    // Kubernetes needs two cores. Beside another topology it stalls, and uses up its repeats.
    if topologies.contains(&"kubernetes") {
        if needs::is_missing("kubernetes") {
            println!("NOT RUN without micromamba: the random faults on Kubernetes");
        } else {
            test_one(&"kubernetes");
        }
    }

    let mut others = topologies.to_vec();
    others.retain(|topology| *topology != "kubernetes");
    two_at_a_time(&others, test_one);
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
