//! Tests that programs written for the last release still compile, apart from the breaks that the
//! changelog announces. The programs are taken from the repository's history, and are upgraded with
//! the `edits` that the changelog asks for.
//!
//! These tests cover what `cargo-semver-checks` can't: the attributes' arguments, the names that
//! `distlock` re-exports, and the Cargo features.

#[path = "../../xtask/src/promises/changelog.rs"]
mod changelog;
mod edits;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use self::changelog::tests::announcing;
use self::changelog::{Announced, HOW_TO_ANNOUNCE, RELEASED};
use self::edits::{BUILDER, EDITS, Edit};
use crate::compiler::{Compiler, Diagnostics, RUSTC, check_each, programs, root};

const LENIENT: Compiler<'_> = Compiler {
    flags: "--cap-lints allow",
    ..RUSTC
};

/// The folder of programs with the function shapes that the attributes accept.
const SHAPES: &str = "tests/macro_parity/accepted";

#[test]
fn programs_of_the_last_release_have_only_announced_errors() {
    let copy = tempfile::tempdir().unwrap();
    let files = write_programs(copy.path());

    let announced = without_edits(announced());
    let errors = check_each(&files, |file| {
        let errors = compile_upgraded(copy.path(), file, EDITS.iter());
        unannounced_errors(&errors, &announced)
    });
    assert!(errors.is_empty(), "{}\n{HOW_TO_ANNOUNCE}", errors.concat());
}

#[test]
fn each_edit_is_announced() {
    let Announced(items) = announced();
    for Edit { item, .. } in EDITS {
        let is_listed = items.iter().any(|it| it == item);
        assert!(is_listed, "`{item}` isn't announced. {HOW_TO_ANNOUNCE}");
    }
}

#[test]
fn each_edit_is_needed() {
    let copy = tempfile::tempdir().unwrap();
    let files = write_programs(copy.path());

    let announced = without_edits(announced());
    for Edit { item, apply } in EDITS {
        let needs_edit = |file: &PathBuf| {
            let code = fs::read_to_string(copy.path().join(file)).unwrap();
            let others = EDITS.iter().filter(|other| other.item != *item);
            let errors = || compile_upgraded(copy.path(), file, others);
            apply(&code) != code && !unannounced_errors(&errors(), &announced).is_empty()
        };
        assert!(
            files.iter().any(needs_edit),
            "no program needs the edit for `{item}`"
        );
    }
}

#[test]
fn an_item_with_an_edit_excuses_no_error() {
    let errors = LENIENT.library(
        r#"#[distlock::distributed_lock(key = id, idempotent = "1h")]
        async fn pay(id: u8, cents: u8) -> Result<(), distlock::LockError> { Ok(()) }"#,
    );
    assert_eq!(unannounced_errors(&errors, &announcing("`skip`")), [""; 0]);

    let announced = without_edits(announcing("`skip`"));
    assert_eq!(unannounced_errors(&errors, &announced).len(), 1);
}

#[test]
fn cargo_features_of_the_last_release_are_removed_only_if_announced() {
    for manifest in [
        "Cargo.toml",
        "distlock-runtime/Cargo.toml",
        "distlock-macros/Cargo.toml",
    ] {
        let current = fs::read_to_string(root().join(manifest)).unwrap();
        let lost = unannounced_removals(&released_file(manifest), &current, &announced());
        assert!(
            lost.is_empty(),
            "{manifest} has lost {lost:?}. {HOW_TO_ANNOUNCE}"
        );
    }
}

#[test]
fn a_compile_error_is_accepted_only_if_its_item_is_announced() {
    let errors = LENIENT.library(
        "pub fn program(locks: distlock::LockManager) {
            locks.removed();
            locks.also_removed();
        }",
    );
    let count = |names| unannounced_errors(&errors, &announcing(names)).len();

    assert_eq!(count("`Store::removed`, `program`"), 2);
    assert_eq!(count("`LockManager::removed`"), 1);
    assert_eq!(
        count("`LockManager::removed`, `LockManager::also_removed`"),
        0
    );
}

#[test]
fn a_removed_feature_is_accepted_only_if_it_is_announced() {
    let released = "[features]\nkept = []\ntls = []\ntls-native = [\"tls\"]\n";
    let current = "[features]\nkept = []\n";
    let lost = unannounced_removals(released, current, &announcing("`tls`"));
    assert_eq!(lost, ["tls-native"]);
}

fn announced() -> Announced {
    Announced::parse(&fs::read_to_string(root().join("CHANGELOG.md")).unwrap())
}

/// Returns the announcements that excuse an error, which are those that no edit follows.
fn without_edits(Announced(mut items): Announced) -> Announced {
    items.retain(|item| EDITS.iter().all(|edit| edit.item != item));
    Announced(items)
}

/// Makes the edits in a copy of `file`, and compiles that copy.
fn compile_upgraded<'a>(
    folder: &Path,
    file: &Path,
    edits: impl Iterator<Item = &'a Edit>,
) -> Diagnostics {
    let code = fs::read_to_string(folder.join(file)).unwrap();
    let code = edits.fold(code, |code, edit| (edit.apply)(&code));

    let name = format!("upgraded_{}", file.file_name().unwrap().display());
    let upgraded = file.with_file_name(name);
    fs::write(folder.join(&upgraded), code).unwrap();
    LENIENT.program(folder, &upgraded)
}

fn unannounced_errors(errors: &Diagnostics, announced: &Announced) -> Vec<String> {
    errors
        .with_subjects()
        .filter(|(subject, rendered)| !announced.covers(subject, rendered))
        .map(|(_, rendered)| rendered.to_owned())
        .collect()
}

/// Compares two manifests, and returns the features that were removed without an announcement.
fn unannounced_removals(released: &str, current: &str, announced: &Announced) -> Vec<String> {
    let removed = &features(released) - &features(current);
    let unannounced = |feature: &String| !announced.covers(feature, "");
    removed.into_iter().filter(unannounced).collect()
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

/// Writes the last release's programs into `folder`, and returns their paths relative to it.
fn write_programs(folder: &Path) -> Vec<PathBuf> {
    let archive = folder.join("released.tar");
    succeed(
        Command::new("git")
            .args(["archive", RELEASED, "examples", SHAPES, "--output"])
            .arg(&archive)
            .current_dir(root()),
    );
    succeed(
        Command::new("tar")
            .arg("-xf")
            .arg(&archive)
            .current_dir(folder),
    );
    fs::write(folder.join("examples/names.rs"), imports_of_reexports()).unwrap();
    fs::write(folder.join("examples/builder.rs"), BUILDER).unwrap();

    // Skip the shapes that haven't changed, because `lints.rs` compiles the current ones.
    let mut shapes = programs(folder, SHAPES);
    shapes.retain(|file| fs::read(folder.join(file)).ok() != fs::read(root().join(file)).ok());
    [programs(folder, "examples"), shapes].concat()
}

/// Returns a program that imports every name that the last release re-exported from `distlock`.
fn imports_of_reexports() -> String {
    let code = released_file("src/lib.rs");
    let mut imports = Vec::new();
    for statement in code.split("\npub use distlock_").skip(1) {
        let (path, _) = statement.split_once(';').unwrap();
        let (_, names) = path.split_once("::").unwrap();

        // Import each name on its own, so that an announced error can't hide another one. Skip
        // renamed items, which are hidden and only used by the macros. Also skip the `postgres`
        // module, because this build doesn't enable its feature.
        let names = names.trim_matches(['{', '}']).split(',').map(str::trim);
        let public = names.filter(|it| !it.is_empty() && !it.contains(" as ") && *it != "postgres");
        imports.extend(public.map(|name| format!("use distlock::{name};\n")));
    }
    assert!(imports.len() > 1, "no re-exports were found in {RELEASED}");
    imports.concat() + "fn main() {}"
}

fn released_file(path: &str) -> String {
    succeed(
        Command::new("git")
            .args(["show", &format!("{RELEASED}:{path}")])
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
