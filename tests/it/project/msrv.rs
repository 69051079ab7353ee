//! A clone builds on the minimum supported Rust version.

use serde_json::Value;

use super::files::none_of;
use super::packages::cargo;

/// Covers all features, examples and platforms. So Cargo may download crates that no build here has needed.
#[test]
fn no_locked_dependency_needs_a_newer_rust() {
    let ours = env!("CARGO_PKG_RUST_VERSION");
    let metadata = cargo(&["metadata", "--format-version", "1", "--all-features", "--locked"]);
    let metadata: Value = serde_json::from_str(&metadata).unwrap();
    let newer = metadata["packages"].as_array().unwrap().iter().filter_map(|package| {
        let needed = package["rust_version"].as_str().filter(|needed| version(needed) > version(ours))?;
        Some(format!("{} {} needs Rust {needed}", package["name"], package["version"]))
    });
    none_of(&format!("too new for Rust {ours}; run `cargo update <name> --precise <older version>`"), newer);
}

fn version(text: &str) -> [u32; 3] {
    let mut parts = text.split('.').map(|part| part.parse().unwrap());
    std::array::from_fn(|_| parts.next().unwrap_or(0))
}
