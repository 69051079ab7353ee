//! Tests that programs written for earlier releases still compile. The programs are taken from the
//! repository's history.
//!
//! These tests cover what `cargo-semver-checks` can't: the attributes' arguments, the names that
//! `distlock` re-exports, and the Cargo features.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use rstest::rstest;

use crate::compiler::{Compiler, RUSTC, check_each, programs, root};

const LENIENT: Compiler<'_> = Compiler {
    flags: "--cap-lints allow",
    ..RUSTC
};

/// Programs from the first release that are no longer expected to compile. The macro has rejected
/// them since the second release, because their locks don't do what they appear to do.
const REFUSED_SINCE: &[&str] = &[
    "tests/ui/pass/futures_as_results.rs",
    "tests/ui/pass/twice.rs",
];

#[rstest]
#[case("00f7c5b", "tests/ui/pass")]
#[case("a0b90d8", "tests/exact/accepted")]
#[case("8b0d06b", "tests/macro_parity/accepted")]
#[case("8e9527a", "tests/macro_parity/accepted")]
#[case("33a606b", "tests/macro_parity/accepted")]
#[case("2e3d392", "tests/macro_parity/accepted")]
#[case("82ecc60", "tests/macro_parity/accepted")]
#[case("904ad93", "tests/macro_parity/accepted")]
#[case("7c5745b", "tests/macro_parity/accepted")]
#[case("2411fc7", "tests/macro_parity/accepted")]
#[case("b5014a9", "tests/macro_parity/accepted")]
#[case("6471892", "tests/macro_parity/accepted")]
#[case("bf06062", "tests/macro_parity/accepted")]
fn programs_written_for_earlier_releases_still_compile(#[case] commit: &str, #[case] shapes: &str) {
    let copy = tempfile::tempdir().unwrap();
    let folder = copy.path();
    let archive = folder.join("released.tar");
    succeed(
        Command::new("git")
            .args(["archive", commit, "--output"])
            .arg(&archive)
            .current_dir(root()),
    );
    succeed(
        Command::new("tar")
            .arg("-xf")
            .arg(&archive)
            .current_dir(folder),
    );
    for manifest in [
        "Cargo.toml",
        "distlock-runtime/Cargo.toml",
        "distlock-macros/Cargo.toml",
    ] {
        let removed = &features(&folder.join(manifest)) - &features(&root().join(manifest));
        assert!(removed.is_empty(), "{manifest} has lost {removed:?}");
    }
    fs::write(
        folder.join("examples/names.rs"),
        imports_of_reexports(&folder.join("src/lib.rs")),
    )
    .unwrap();
    let mut files = [programs(folder, "examples"), programs(folder, shapes)].concat();
    files.retain(|file| {
        !REFUSED_SINCE
            .iter()
            .any(|refused| file == Path::new(refused))
    });
    let errors = check_each(&files, |file| {
        vec![LENIENT.program(folder, file).rendered()]
    })
    .concat();
    assert!(errors.is_empty(), "{errors}");
}

/// When the attribute gains a new warning, a program that used to compile under
/// `#![deny(warnings)]` must still compile.
#[test]
fn the_incomplete_key_warning_does_not_break_a_build_with_deny_warnings() {
    let code = r#"
        #![deny(warnings)]
        #[distlock::distributed_lock(key = "order:<id>", idempotent = "24h")]
        pub async fn pay(id: u64, cents: u64) -> Result<u64, distlock::LockError> { Ok(id + cents) }
        #[distlock::once(key = "order:<order>")]
        pub async fn pay_order(order: impl std::fmt::Display + Send + 'static) -> Result<u64, distlock::LockError> { Ok(1) }
    "#;
    let said = RUSTC.library(code).rendered();
    assert!(
        said.starts_with("warning: ") && said.contains("neither the key"),
        "{said}"
    );
    assert!(said.contains("only a part of this parameter"), "{said}");
    assert!(!said.contains("\nerror"), "{said}");
}

fn features(manifest: &Path) -> BTreeSet<String> {
    let text = fs::read_to_string(manifest).unwrap();
    let table = text
        .lines()
        .skip_while(|line| *line != "[features]")
        .skip(1)
        .take_while(|line| !line.starts_with('['));
    table
        .filter_map(|line| Some(line.split_once(" = [")?.0.to_owned()))
        .collect()
}

/// Returns a program that imports every name that an old `lib.rs` re-exported from `distlock`.
fn imports_of_reexports(library: &Path) -> String {
    let code = fs::read_to_string(library).unwrap();
    let mut imports = Vec::new();
    for statement in code.split("\npub use distlock_").skip(1) {
        let (_, names) = statement
            .split_once(';')
            .unwrap()
            .0
            .split_once("::")
            .unwrap();
        // Skip renamed items, which are hidden and only used by the macros. Also skip the
        // `postgres` module, because this build doesn't enable its feature.
        if !names.contains(" as ") && names != "postgres" {
            imports.push(format!("use distlock::{names};\n"));
        }
    }
    assert!(
        imports.len() > 1,
        "no re-exports were found in {}",
        library.display()
    );
    imports.concat() + "fn main() {}"
}

fn succeed(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{command:?} needs the whole history: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}
