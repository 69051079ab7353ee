//! Builds `LD_PRELOAD` libraries, which override libc functions in a child process.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Compiles C source code into a shared library in `folder`, and returns the library's path.
pub(crate) fn compile(folder: &Path, text: &str) -> PathBuf {
    let (source, library) = (folder.join("preload.c"), folder.join("preload.so"));
    std::fs::write(&source, text).unwrap();
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-o"])
        .args([&library, &source]);
    assert!(cc.status().unwrap().success(), "`cc` has failed");
    library
}
