//! Tests that programs written for earlier releases still compile. The programs are taken from the
//! repository's history.
//!
//! These tests cover what `cargo-semver-checks` can't: the attributes' arguments, the names that
//! `distlock` re-exports, and the Cargo features.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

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

/// Each release's commit, and its folder of programs that the macros must accept.
const RELEASES: &[(&str, &str)] = &[
    ("00f7c5b", "tests/ui/pass"),
    ("a0b90d8", "tests/exact/accepted"),
    ("8b0d06b", "tests/macro_parity/accepted"),
    ("8e9527a", "tests/macro_parity/accepted"),
    ("33a606b", "tests/macro_parity/accepted"),
    ("2e3d392", "tests/macro_parity/accepted"),
    ("82ecc60", "tests/macro_parity/accepted"),
    ("904ad93", "tests/macro_parity/accepted"),
    ("7c5745b", "tests/macro_parity/accepted"),
    ("2411fc7", "tests/macro_parity/accepted"),
    ("b5014a9", "tests/macro_parity/accepted"),
    ("6471892", "tests/macro_parity/accepted"),
    ("bf06062", "tests/macro_parity/accepted"),
    ("c8a4123", "tests/macro_parity/accepted"),
];

#[test]
fn programs_written_for_earlier_releases_still_compile() {
    // Each path starts with its commit, so that an error names the release as well as the file.
    let copies = tempfile::tempdir().unwrap();
    let folder = copies.path();
    let mut files = Vec::new();
    for (commit, shapes) in RELEASES {
        let written = write_programs(commit, shapes, &folder.join(commit));
        files.extend(written.iter().map(|file| Path::new(commit).join(file)));
    }
    let files = without_duplicates(folder, files);

    let errors = check_each(&files, |file| {
        vec![LENIENT.program(folder, file).rendered()]
    })
    .concat();
    assert!(errors.is_empty(), "{errors}");
}

#[test]
fn cargo_features_of_earlier_releases_still_exist() {
    for manifest in [
        "Cargo.toml",
        "distlock-runtime/Cargo.toml",
        "distlock-macros/Cargo.toml",
    ] {
        let current = features(&fs::read_to_string(root().join(manifest)).unwrap());
        for (commit, _) in RELEASES {
            let removed = &features(&released_file(commit, manifest)) - &current;
            assert!(
                removed.is_empty(),
                "{manifest} has lost {removed:?} since {commit}"
            );
        }
    }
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

/// Writes a release's programs into `folder`, and returns their paths relative to that folder.
fn write_programs(commit: &str, shapes: &str, folder: &Path) -> Vec<PathBuf> {
    fs::create_dir(folder).unwrap();
    let archive = folder.join("released.tar");
    succeed(
        Command::new("git")
            .args(["archive", commit, "examples", shapes, "--output"])
            .arg(&archive)
            .current_dir(root()),
    );
    succeed(
        Command::new("tar")
            .arg("-xf")
            .arg(&archive)
            .current_dir(folder),
    );
    fs::write(
        folder.join("examples/names.rs"),
        imports_of_reexports(commit),
    )
    .unwrap();

    let mut files = [programs(folder, "examples"), programs(folder, shapes)].concat();
    files.retain(|file| {
        !REFUSED_SINCE
            .iter()
            .any(|refused| file == Path::new(refused))
    });
    files
}

/// Keeps only the first copy of each program, because most programs don't change between releases.
/// Also removes copies of the current programs in `accepted`, which `lints.rs` compiles.
fn without_duplicates(folder: &Path, mut files: Vec<PathBuf>) -> Vec<PathBuf> {
    let mut seen: BTreeSet<_> = programs(root(), "tests/macro_parity/accepted")
        .iter()
        .map(|file| fs::read_to_string(root().join(file)).unwrap())
        .collect();

    files.retain(|file| {
        let code = fs::read_to_string(folder.join(file)).unwrap();
        includes_other_files(&code) || seen.insert(code)
    });
    files
}

/// Returns whether a program may differ between releases even if its own text is the same.
fn includes_other_files(code: &str) -> bool {
    let declares_module = |line: &str| line.contains("mod ") && line.ends_with(';');
    let macros = ["include!", "include_str!", "include_bytes!"];
    code.lines().any(declares_module) || macros.iter().any(|name| code.contains(name))
}

fn features(manifest: &str) -> BTreeSet<String> {
    let table = manifest
        .lines()
        .skip_while(|line| *line != "[features]")
        .skip(1)
        .take_while(|line| !line.starts_with('['));
    table
        .filter_map(|line| Some(line.split_once(" = [")?.0.to_owned()))
        .collect()
}

/// Returns a program that imports every name that a release's `lib.rs` re-exported from `distlock`.
fn imports_of_reexports(commit: &str) -> String {
    let code = released_file(commit, "src/lib.rs");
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
    assert!(imports.len() > 1, "no re-exports were found in {commit}");
    imports.concat() + "fn main() {}"
}

fn released_file(commit: &str, path: &str) -> String {
    succeed(
        Command::new("git")
            .args(["show", &format!("{commit}:{path}")])
            .current_dir(root()),
    )
}

/// Runs a command, and returns its output.
fn succeed(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{command:?} needs the whole history: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}
