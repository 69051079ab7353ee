//! Runs the compiler for Windows and macOS.
//!
//! It comes from conda-forge, and is older than the compiler that our code requires. It already has
//! the newer features that we use, but only as unstable ones.

use std::path::Path;
use std::process::Command;

use crate::command::{BUILD_DIR, ROOT, program};
use crate::needs::{self, CROSS_RUST};

/// The flag that enables those features. If a check fails with E0658, add the feature that the error
/// names.
pub(crate) const NEWER_FEATURES: &str = "-Zcrate-attr=feature(\
    drop_guard,int_format_into,never_type,result_option_map_or_default,\
    string_from_utf8_lossy_owned,strip_circumfix)";

/// Returns a command that runs the older Cargo with `arguments`, and builds in `folder`.
pub(crate) fn cargo(arguments: &str, folder: &Path) -> Command {
    let programs = needs::prefix("rust", CROSS_RUST).join("bin");
    let mut cargo = program(programs.join("cargo"));
    cargo
        .args(arguments.split_whitespace())
        .arg("--locked")
        .current_dir(ROOT)
        .env("CARGO_TARGET_DIR", folder)
        .env_remove(BUILD_DIR);

    // Only our own crates get the wrapper, so the dependencies are built as they are for users.
    cargo
        .env("RUSTC", programs.join("rustc"))
        .env("RUSTDOC", programs.join("rustdoc"))
        .env(
            "RUSTC_WORKSPACE_WRAPPER",
            Path::new(ROOT).join("xtask/older-rustc"),
        )
        .env("ENABLE_NEWER_FEATURES", NEWER_FEATURES);

    // Set the linker explicitly, because conda-forge's build of Rust defaults to conda's linker.
    let host = std::env::consts::ARCH.to_uppercase();
    cargo.env(
        format!("CARGO_TARGET_{host}_UNKNOWN_LINUX_GNU_LINKER"),
        "cc",
    );
    cargo
}
