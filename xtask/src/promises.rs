//! Checks that distlock builds on all supported platforms, and that it stays
//! lightweight. Also checks that the changelog announces every break of the last release's API and
//! programs.

mod api;
mod changelog;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use self::changelog::Announced;
pub(crate) use self::changelog::RELEASED;
use crate::command::{BUILD_DIR, ROOT, TARGET, captured, quietly, succeed};
use crate::needs::{self, CROSS_RUST};
use crate::run::Run;
use crate::{cross, weight};

const CHECK: &str =
    "check --ignore-rust-version --package distlock --package distlock-cli --all-features";

const CLEAN: &str =
    "clean -p distlock -p distlock-cli -p distlock-runtime -p distlock-macros -p distlock-duration";

const WINDOWS: &str = "x86_64-pc-windows-msvc";
const MACOS: &str = "aarch64-apple-darwin";

/// Overrides for the build scripts that compile C, keyed by the `links` name in their manifests. We
/// have no C compiler for the other platforms, and `cargo check` doesn't need the C code because it
/// links nothing. These names change whenever `ring` or `aws-lc-rs` is updated.
const WITHOUT_C: &[&str] = &[
    "ring_core_0_17_14_.rustc-cfg=[]",
    "aws_lc_0_48_0.rustc-cfg=['universal','aws_lc_has_native_private_seed']",
    "aws_lc_rs_1_20_0_sys.rustc-cfg=[]",
];

const REPEAT: &str = "cargo xtask test promises";

pub(crate) fn all(run: &Run) {
    let has_compilers = needs::provide(run, &["promises"]);

    // Each compiler has its own build folder, so the two can run in parallel.
    std::thread::scope(|scope| {
        if has_compilers {
            scope.spawn(|| {
                run.step("semver", REPEAT, semver);
                run.step("Windows", REPEAT, || check(WINDOWS));
                run.step("macOS", REPEAT, || check(MACOS));
            });
        }

        weight::check_budget(run);
    });
}

/// Runs `cargo check` for another platform.
fn check(target: &str) -> Result<(), String> {
    // Clean our crates first, because the build folder may contain artifacts built from a released
    // version or from another clone. Cargo would reuse those artifacts if they are newer than our
    // source files.
    let root = Path::new(ROOT);
    cross_cargo(root, CLEAN)?;
    cross_cargo(root, &format!("{CLEAN} --target {target}"))?;

    cross_cargo(root, &format!("{CHECK} --target {target}"))
}

/// Compares the rustdoc JSON of the current API with that of the last release. We generate both
/// files ourselves, so that they share their dependencies with each other and with later runs.
fn semver() -> Result<(), String> {
    let new = build_folder().join("api");
    describe(Path::new(ROOT), &new)?;

    // A release's API description never changes, so we only generate it once.
    let old = build_folder().join(format!("api-{RELEASED}"));
    if !old.join("distlock.json").exists() {
        let released = Path::new(TARGET).join("semver").join(RELEASED);
        extract(RELEASED, &released)?;
        describe(&released, &old)?;
    }

    let changelog = fs::read_to_string(Path::new(ROOT).join("CHANGELOG.md"));
    let announced = Announced::parse(&changelog.map_err(|why| format!("CHANGELOG.md: {why}"))?);

    for name in ["distlock.json", "distlock_runtime.json"] {
        let mut compare = Command::new(needs::program("cargo-semver-checks"));
        compare.args(["semver-checks", "--release-type=minor", "--color=never"]);
        compare.arg("--baseline-rustdoc").arg(old.join(name));
        compare.arg("--current-rustdoc").arg(new.join(name));

        let (is_compatible, report) = captured(&mut compare)?;
        if !is_compatible {
            api::accept_announced(&report, &announced)?;
        }
    }
    Ok(())
}

/// Writes the files of a commit into the folder `to`.
pub(crate) fn extract(commit: &str, to: &Path) -> Result<(), String> {
    let archive = to.with_extension("tar");
    fs::create_dir_all(to).map_err(|why| format!("{}: {why}", to.display()))?;
    succeed(
        Command::new("git")
            .args(["archive", commit, "--output"])
            .arg(&archive)
            .current_dir(ROOT),
    )?;
    // Set the files' modification times to now, so that Cargo doesn't reuse the build output of
    // another version.
    succeed(
        Command::new("tar")
            .args(["--touch", "-xf"])
            .arg(&archive)
            .current_dir(to),
    )
}

/// Writes the rustdoc JSON for a workspace's libraries into the folder `to`.
fn describe(workspace: &Path, to: &Path) -> Result<(), String> {
    let doc = "doc --ignore-rust-version --no-deps --lib --package distlock --package distlock-runtime --package distlock-cli --all-features";
    cross_cargo(workspace, doc)?;
    let _ = fs::remove_dir_all(to);
    fs::rename(build_folder().join("doc"), to).map_err(|why| format!("{}: {why}", to.display()))
}

/// Runs the Cargo of [`CROSS_RUST`], with a separate build folder.
fn cross_cargo(workspace: &Path, arguments: &str) -> Result<(), String> {
    let mut cargo = cross::cargo(arguments, &build_folder());
    cargo.current_dir(workspace).env("CARGO_INCREMENTAL", "0");
    for target in ["x86_64-unknown-linux-gnu", WINDOWS, MACOS] {
        cargo.args(
            WITHOUT_C
                .iter()
                .map(|script| format!("--config=target.{target}.{script}")),
        );
    }

    // Allow unstable features, because rustdoc's JSON output is still unstable.
    cargo.env("RUSTC_BOOTSTRAP", "distlock,distlock_runtime");
    let json =
        "-Zunstable-options --output-format=json --document-private-items --document-hidden-items";
    cargo.env("RUSTDOCFLAGS", format!("{json} {}", cross::NEWER_FEATURES));
    quietly(&mut cargo)
}

fn build_folder() -> PathBuf {
    let builds = std::env::var_os(BUILD_DIR).unwrap_or_else(|| TARGET.into());
    Path::new(&builds).join(format!("rust-{CROSS_RUST}"))
}
