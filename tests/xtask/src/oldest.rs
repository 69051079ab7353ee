//! Builds with the oldest Rust and the oldest `redis` that distlock allows.

use std::process::Command;

use crate::needs;
use crate::run::{ROOT, TARGET, cargo, succeed};

pub(crate) fn rust() -> Result<(), String> {
    let cargo = needs::prefix("rust", env!("CARGO_PKG_RUST_VERSION")).join("bin/cargo");
    for command in ["run --example quickstart", "check --package distlock --all-features"] {
        let mut old = Command::new(&cargo);
        // This build of Rust would otherwise look for conda's own linker.
        old.env("RUSTC", cargo.with_file_name("rustc")).env("RUSTFLAGS", "-C linker=cc");
        old.env("CARGO_TARGET_DIR", format!("{TARGET}/oldest-rust"));
        succeed(old.current_dir(ROOT).args(command.split(' ')).arg("--locked"))?;
    }
    Ok(())
}

/// Runs an application that depends on `redis` itself: on the version in our lock file, and on the oldest one that we allow.
pub(crate) fn redis() -> Result<(), String> {
    const MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/application/Cargo.toml");
    let newest = version_after("name = \"redis\"\nversion = ", include_str!("../../../Cargo.lock"))?;
    let oldest = version_after("\nredis = { version = ", include_str!("../../../Cargo.toml"))?;
    for version in [newest, oldest] {
        println!("\n==> an application with redis {version}");
        succeed(cargo().args(["update", "--manifest-path", MANIFEST, "redis", "--precise", version]))?;
        succeed(cargo().args(["run", "--manifest-path", MANIFEST, "--target-dir", TARGET]))?;
    }
    Ok(())
}

/// The version in quotes that follows a text.
fn version_after<'a>(text: &str, file: &'a str) -> Result<&'a str, String> {
    let rest = file.split_once(text).map(|(_, rest)| rest);
    rest.and_then(|rest| rest.split('"').nth(1)).ok_or_else(|| format!("there is no version after `{text}`"))
}
