//! Finds the programs that `cargo xtask full` has unpacked from Debian's packages.

use std::env::consts::ARCH;
use std::path::PathBuf;
use std::process::Command;

use crate::compiler::root;

/// Returns a command that runs the program at `path`, using the shared libraries that were unpacked
/// along with it.
pub(crate) fn command(path: &str) -> Command {
    let mut command = Command::new(file(path));
    command.env(
        "LD_LIBRARY_PATH",
        file(&format!("usr/lib/{ARCH}-linux-gnu")),
    );
    command
}

pub(crate) fn file(path: &str) -> PathBuf {
    let file = root().join("target/tools/debian").join(path);
    assert!(
        file.exists(),
        "{} is missing; `cargo xtask full coverage editor` installs it",
        file.display()
    );
    file
}
