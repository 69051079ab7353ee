//! Tests that a real build fails if the macro mistakes the compiler for rust-analyzer. This matters
//! because the code that is generated for rust-analyzer doesn't acquire a lock.

use std::fs;
use std::path::Path;

use crate::compiler::{Compiler, RUSTC};

#[test]
fn the_build_fails_if_the_macro_mistakes_the_compiler_for_rust_analyzer() {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let rustc = Path::new(env!("CARGO")).with_file_name("rustc");
    let copy = folder.path().join("bin/rust-analyzer-proc-macro-srv");

    // Give the copy of `rustc` the same folder layout as the original, because it looks for its
    // libraries in `../lib`.
    fs::create_dir(folder.path().join("bin")).unwrap();
    fs::copy(&rustc, &copy).unwrap();
    let libraries = rustc.parent().unwrap().with_file_name("lib");
    std::os::unix::fs::symlink(libraries, folder.path().join("lib")).unwrap();

    let program = copy.to_str().unwrap();
    for code in [
        "#[distlock::distributed_lock(key = id)] pub async fn pay(id: u64) {}",
        // The build must fail even for a generic function that is never called. The error is raised
        // when a constant is evaluated, so this case checks that the compiler still evaluates the
        // constant.
        "#[distlock::distributed_lock(key = id)] async fn pay<T>(id: u64, _: T) {}",
    ] {
        let errors = Compiler { program, ..RUSTC }.library(code).rendered();

        let expected = "error[E0080]: evaluation panicked: distlock mistook the compiler for";
        assert!(errors.contains(expected), "{errors}");
    }
}
