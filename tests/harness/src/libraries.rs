//! Finds the libraries that Cargo has built, so that a test can run the compiler on single files
//! without building their dependencies again.

use std::path::{Path, PathBuf};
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
    let library = |name: &str| {
        let is_library = |artifact: &&Value| {
            artifact["target"]["name"] == name && artifact["filenames"].is_array()
        };
        let artifact = artifacts
            .iter()
            .rfind(is_library)
            .unwrap_or_else(|| panic!("cargo hasn't built `{name}`"));
        PathBuf::from(artifact["filenames"][0].as_str().unwrap())
    };

    let mut flags: Vec<_> = crates
        .iter()
        .map(|name| format!("--extern={name}={}", library(name).display()))
        .collect();
    flags.push(format!(
        "-Ldependency={}",
        library("tokio").parent().unwrap().display()
    ));
    flags
}
