//! Finds the libraries that Cargo has built, so that a test can run the compiler on single files
//! without building their dependencies again.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

/// Runs `cargo build` with `arguments` in the repository root, and returns the `rustc` flags needed
/// to link against `crates`.
pub fn flags(arguments: &str, crates: &[&str]) -> Vec<String> {
    let output = Command::new(env!("CARGO"))
        .args(["build", "--message-format=json-render-diagnostics"])
        .args(arguments.split_whitespace())
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."))
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");

    let messages = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
    let artifacts: Vec<Value> = messages.map(Result::unwrap).collect();
    let mut flags = Vec::new();

    // A library's metadata is in a separate file, so name all of its files.
    for name in crates {
        let is_library = |it: &&Value| it["target"]["name"] == *name && it["filenames"].is_array();
        let artifact = artifacts.iter().rfind(is_library);
        let artifact = artifact.unwrap_or_else(|| panic!("cargo hasn't built `{name}`"));
        flags.extend(files(artifact).map(|file| format!("--extern={name}={}", file.display())));
    }

    // Each crate has its own folder, and the compiler also has to find the indirect dependencies.
    let libraries = artifacts.iter().filter(|it| it["executable"].is_null());
    let folders: BTreeSet<_> = libraries.flat_map(files).filter_map(Path::parent).collect();
    flags.extend(
        folders
            .iter()
            .map(|it| format!("-Ldependency={}", it.display())),
    );
    flags
}

/// Returns the files that a message from Cargo lists.
fn files(artifact: &Value) -> impl Iterator<Item = &Path> {
    let names = artifact["filenames"].as_array().into_iter().flatten();
    names.filter_map(Value::as_str).map(Path::new)
}
