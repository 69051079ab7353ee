//! The checks that don't run any tests, ordered from cheapest to most expensive.

use crate::needs::{self, tool};
use crate::run::Run;

/// The manifests of all workspaces.
const WORKSPACES: &[&str] = &[
    "Cargo.toml",
    "benches/Cargo.toml",
    "benches/weight/Cargo.toml",
    "fuzz/Cargo.toml",
    "examples/orms/Cargo.toml",
    "tests/applications/own_redis/Cargo.toml",
    "tests/applications/own_tls/Cargo.toml",
    "tests/applications/self_signed/Cargo.toml",
    "tests/clients/more/Cargo.toml",
    "tests/interleavings/Cargo.toml",
    "tests/writer/Cargo.toml",
];

/// The Clippy command. We pass `--cfg fuzzing` so that Clippy also checks the fuzzing entry points
/// in the runtime crate.
pub(crate) const CLIPPY: &str = "cargo clippy --workspace --all-features --all-targets --keep-going -- --cfg fuzzing --deny warnings --deny deprecated";

pub(crate) fn all(run: &Run) {
    formatting(run);

    if needs::provide(run, &["lints"]) {
        let pages = "*.md docs benches/*.md distlock-*/**/*.md examples/**/*.md fuzz/*.md tests/*.md tests/*/*.md xtask/*.md";
        run.quiet_command(
            "links",
            &format!(
                "{} --offline --include-fragments --no-progress {pages}",
                tool("lychee")
            ),
        );
        run.quiet_command("workflow", &tool("actionlint"));
        run.quiet_command("licences and sources", &cargo_deny("licenses sources"));
    }

    run.command("Clippy", CLIPPY);
    run.command(
        "Clippy without default features",
        "cargo clippy --package distlock --no-default-features -- --deny warnings",
    );
}

pub(crate) fn formatting(run: &Run) {
    for manifest in WORKSPACES {
        // Use `--all` only for the main workspace. The flag includes path dependencies, so each of
        // the other workspaces would check the main one again.
        let packages = match *manifest {
            "Cargo.toml" => "--all",
            "benches/Cargo.toml" => "-p distlock-compare -p distlock-compare-http",
            _ => "",
        };
        let line = format!("cargo fmt --check --manifest-path {manifest} {packages}");
        run.command(&format!("formatting: {manifest}"), line.trim_end());
    }
}

/// Returns the `cargo deny` command line for the given checks from `deny.toml`.
pub(crate) fn cargo_deny(checks: &str) -> String {
    format!(
        "{} --workspace --all-features check {checks}",
        tool("cargo-deny")
    )
}
