//! `cargo xtask full oldest`: runs the tests with the oldest dependencies that the manifests allow.
//!
//! The main workspace can't resolve those versions, because its other tests need newer ones.
//! Instead, we generate a workspace in [`FOLDER`] with its own manifests and lock file, which
//! points at the checkout's sources. In that workspace, the libraries pin their minimum versions.
//! If another dependency or a test needs a newer version, Cargo fails and reports which one.

mod manifest;

use std::fs;
use std::path::Path;

use serde_json::Value;

use self::manifest::{list, minimum, text};
use crate::command::{ROOT, built, command, output_of, quietly};
use crate::needs::{self, STORES};
use crate::programs;
use crate::run::Run;
use crate::suites::Suite::{Gate, Long};

const FOLDER: &str = "target/oldest";

/// The packages whose dependencies end up in a user's lock file.
const LIBRARIES: &[&str] = &[
    "distlock",
    "distlock-duration",
    "distlock-macros",
    "distlock-runtime",
];

/// The packages to test: the behaviour suite, and an application that depends directly on the
/// `redis` crate.
const TESTS: &[&str] = &[
    "tests/behavior/Cargo.toml",
    "tests/applications/own_redis/Cargo.toml",
];

pub(crate) fn test(run: &Run) {
    let repeat = "cargo xtask full oldest";
    let resolved = run.step("oldest: versions", repeat, || {
        let packages = packages()?;
        write_workspace(&packages)?;
        resolve()?;
        verify(&packages)
    });
    if resolved.is_none() || !needs::provide(run, STORES) {
        return;
    }

    let cargo_test = format!(
        "cargo test --manifest-path {FOLDER}/Cargo.toml --target-dir target --workspace --all-features"
    );
    let programs = programs::build(run, "oldest", &cargo_test, "--bins --test behavior");
    let Some(programs) = programs else {
        return;
    };

    run.command("oldest: an application", &built("application"));
    for program in programs {
        program.test(run, &[Gate, Long], |_| true);
    }
}

/// Returns the `cargo metadata` entries for the library and test packages.
fn packages() -> Result<Vec<Value>, String> {
    let mut packages = Vec::new();
    for manifest in TESTS {
        let workspace = metadata(&format!("--no-deps --manifest-path {manifest}"))?;
        let is_wanted = |package: &&Value| {
            is_library(package) || Path::new(text(package, "manifest_path")).ends_with(manifest)
        };
        let wanted = list(&workspace, "packages").iter().filter(is_wanted);
        packages.extend(wanted.cloned());
    }
    Ok(packages)
}

fn write_workspace(packages: &[Value]) -> Result<(), String> {
    let names: Vec<_> = packages.iter().map(|it| text(it, "name")).collect();
    write_manifest("", &manifest::of_workspace(&names))?;

    for package in packages {
        write_manifest(text(package, "name"), &manifest::of_package(package)?)?;
    }
    Ok(())
}

fn write_manifest(member: &str, content: &str) -> Result<(), String> {
    let folder = Path::new(ROOT).join(FOLDER).join(member);
    fs::create_dir_all(&folder)
        .and_then(|()| fs::write(folder.join("Cargo.toml"), content))
        .map_err(|why| format!("{}: {why}", folder.display()))
}

/// Writes a new lock file, because an old one could keep a version that has since been yanked.
fn resolve() -> Result<(), String> {
    let line = format!("cargo generate-lockfile --manifest-path {FOLDER}/Cargo.toml");
    quietly(&mut command(&line))
}

/// Checks that each library is built with the minimum versions that its manifest declares.
fn verify(packages: &[Value]) -> Result<(), String> {
    for library in packages.iter().filter(|package| is_library(package)) {
        let name = text(library, "name");
        let tree = output_of(&format!(
            "cargo tree --manifest-path {FOLDER}/Cargo.toml --package {name} --all-features --depth 1 --prefix none"
        ))?;
        println!("{tree}");

        for dependency in list(library, "dependencies") {
            if dependency["kind"] == "dev" || dependency["path"].is_string() {
                continue;
            }

            let version = minimum(text(dependency, "req"))?;
            let stated = format!("{} v{version}", text(dependency, "name"));
            let mut resolved = tree.lines().map(|it| it.trim_end_matches(" (proc-macro)"));
            if !resolved.any(|line| line == stated) {
                return Err(format!("{name} isn't built with its minimum, {stated}"));
            }
        }
    }
    Ok(())
}

fn is_library(package: &Value) -> bool {
    LIBRARIES.contains(&text(package, "name"))
}

fn metadata(arguments: &str) -> Result<Value, String> {
    let json = output_of(&format!("cargo metadata --format-version 1 {arguments}"))?;
    serde_json::from_str(&json).map_err(|why| format!("cargo metadata: {why}"))
}
