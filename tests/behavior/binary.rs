//! Finds the `distlock` command for the tests in `suite/command.rs`, and builds it if necessary.

use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;

use serde_json::Value;

/// The Cargo arguments for building the binary. They include a test target so that Cargo resolves
/// the same features as `cargo xtask test stores` does, which avoids compiling anything twice.
const BUILD: &str = "build --workspace --all-features --bin distlock --test behavior \
                     --message-format json-render-diagnostics";

static PATH: OnceLock<String> = OnceLock::new();

/// Returns the path of the binary. [`prepare`] must have been called first, because building the
/// binary during a test could exceed the test's timeout.
pub(crate) fn path() -> &'static str {
    PATH.get().expect("`main` must call `prepare` first")
}

/// Builds the binary, unless `cargo xtask` has already done so. Rebuilding it would be unsafe,
/// because other test programs may already be running it.
pub(crate) fn prepare() {
    PATH.get_or_init(|| std::env::var("BEHAVIOR_COMMAND").unwrap_or_else(|_| build()));
}

/// Runs Cargo to build the command, and returns the binary's path. This is necessary because Cargo
/// doesn't build another package's binary for a test, and only Cargo knows whether an existing
/// binary is up to date.
fn build() -> String {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(BUILD.split(' ')).stderr(Stdio::inherit());

    // Remove the variables that Cargo set for this test. Build scripts watch them, so passing them
    // on would rebuild the dependencies.
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(name);
        }
    }

    let Output { status, stdout, .. } = cargo.output().unwrap();
    assert!(status.success(), "the command can't be built");

    let mut messages = serde_json::Deserializer::from_slice(&stdout)
        .into_iter::<Value>()
        .flatten();
    let binary = messages.find(|message| {
        message["target"]["name"] == "distlock" && message["executable"].is_string()
    });
    binary.unwrap()["executable"].as_str().unwrap().to_owned()
}
