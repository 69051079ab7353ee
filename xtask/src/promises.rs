//! Checks that distlock builds where it promises to, keeps the API of its last release, and
//! still compiles the programs of all releases.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::needs::{self, MACOS_RUST, OLDEST_RUST};
use crate::run::{ROOT, TARGET, cargo, in_background, quietly, succeed, timed};

/// The last commit that counts as released.
pub(crate) const RELEASED: &str = "2e3d392";

const CHECK: &str = "check --package distlock --package distlock-cli --all-features";

const WINDOWS: &str = "x86_64-pc-windows-msvc";
const MACOS: &str = "aarch64-apple-darwin";

/// Replacements for the build scripts that compile C, by the `links` name in their manifests.
/// `cargo check` links nothing, and there is no C compiler for the other systems. An update of
/// `ring` or `aws-lc-rs` changes these names.
const WITHOUT_C: &[&str] = &[
    "ring_core_0_17_14_.rustc-cfg=[]",
    "aws_lc_0_48_0.rustc-cfg=['universal','aws_lc_has_native_private_seed']",
    "aws_lc_rs_1_20_0_sys.rustc-cfg=[]",
];

pub(crate) fn all() -> Result<(), String> {
    let root = Path::new(ROOT);
    // An earlier run has built the released crates in this folder. Cargo would take them for ours,
    // whose files are older.
    old_cargo(
        OLDEST_RUST,
        root,
        "clean -p distlock -p distlock-runtime -p distlock-macros -p distlock-duration",
    )?;
    timed("the oldest Rust", || old_cargo(OLDEST_RUST, root, CHECK))?;
    timed("Windows", || {
        old_cargo(OLDEST_RUST, root, &format!("{CHECK} --target {WINDOWS}"))
    })?;
    timed("macOS", || {
        old_cargo(MACOS_RUST, root, &format!("{CHECK} --target {MACOS}"))
    })?;
    timed("semver", semver)?;
    in_background(&[(
        "the macros and released programs",
        "cargo test --features api --quiet --test macro_parity",
    )])
}

/// Compares rustdoc's descriptions of the API. They are made here, so that both reuse the
/// dependencies of the check on the oldest Rust.
fn semver() -> Result<(), String> {
    let folder = Path::new(TARGET).join("semver");
    let released = folder.join(RELEASED);
    extract(RELEASED, &released)?;
    describe(Path::new(ROOT), &folder.join("new"))?;
    describe(&released, &folder.join("old"))?;
    for name in ["distlock.json", "distlock_runtime.json"] {
        let mut compare = Command::new(needs::program("cargo-semver-checks"));
        compare.args(["semver-checks", "--release-type", "minor"]);
        compare
            .arg("--baseline-rustdoc")
            .arg(folder.join("old").join(name));
        quietly(
            compare
                .arg("--current-rustdoc")
                .arg(folder.join("new").join(name)),
        )?;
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
    // With today's times, cargo doesn't take the other version's output for this one's.
    succeed(
        Command::new("tar")
            .args(["--touch", "-xf"])
            .arg(&archive)
            .current_dir(to),
    )
}

/// Writes rustdoc's JSON for the libraries of a workspace into the folder `to`.
fn describe(workspace: &Path, to: &Path) -> Result<(), String> {
    let doc = "doc --no-deps --lib --package distlock --package distlock-runtime --package distlock-cli --all-features";
    old_cargo(OLDEST_RUST, workspace, doc)?;
    let _ = fs::remove_dir_all(to);
    fs::rename(format!("{TARGET}/rust-{OLDEST_RUST}/doc"), to)
        .map_err(|why| format!("{}: {why}", to.display()))
}

/// Runs the cargo of another Rust version, in a build folder of its own.
fn old_cargo(version: &str, workspace: &Path, arguments: &str) -> Result<(), String> {
    let programs = needs::prefix("rust", version).join("bin");
    let mut cargo = Command::new("nice");
    cargo
        .arg(programs.join("cargo"))
        .args(arguments.split(' '))
        .arg("--locked")
        .current_dir(workspace);
    for target in ["x86_64-unknown-linux-gnu", WINDOWS, MACOS] {
        cargo.args(
            WITHOUT_C
                .iter()
                .map(|script| format!("--config=target.{target}.{script}")),
        );
    }
    cargo
        .env("RUSTC", programs.join("rustc"))
        .env("RUSTDOC", programs.join("rustdoc"));
    cargo
        .env("CARGO_TARGET_DIR", format!("{TARGET}/rust-{version}"))
        .env("CARGO_INCREMENTAL", "0");
    // This build of Rust would otherwise look for conda's own linker.
    cargo.env(
        format!(
            "CARGO_TARGET_{}_UNKNOWN_LINUX_GNU_LINKER",
            std::env::consts::ARCH.to_uppercase()
        ),
        "cc",
    );
    // Rustdoc's JSON is unstable.
    cargo.env("RUSTC_BOOTSTRAP", "distlock,distlock_runtime");
    cargo.env(
        "RUSTDOCFLAGS",
        "-Zunstable-options --output-format=json --document-private-items --document-hidden-items",
    );
    quietly(&mut cargo)
}

/// Runs an application that depends on `redis` itself: on the version in our lock file, and on the
/// oldest one that we allow.
pub(crate) fn oldest_redis() -> Result<(), String> {
    const MANIFEST: &str = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../tests/applications/own_redis/Cargo.toml"
    );
    let newest = version_after(
        "name = \"redis\"\nversion = ",
        include_str!("../../Cargo.lock"),
    )?;
    let oldest = version_after("\nredis = { version = ", include_str!("../../Cargo.toml"))?;
    for version in [newest, oldest] {
        println!("\n==> an application with redis {version}");
        succeed(cargo().args([
            "update",
            "--manifest-path",
            MANIFEST,
            "redis",
            "--precise",
            version,
        ]))?;
        succeed(cargo().args(["run", "--manifest-path", MANIFEST, "--target-dir", TARGET]))?;
    }
    Ok(())
}

/// The version in quotes that follows a text.
fn version_after<'a>(text: &str, file: &'a str) -> Result<&'a str, String> {
    let rest = file.split_once(text).map(|(_, rest)| rest);
    rest.and_then(|rest| rest.split('"').nth(1))
        .ok_or_else(|| format!("there is no version after `{text}`"))
}
