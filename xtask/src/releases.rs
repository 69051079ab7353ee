//! Builds `tests/writer` against a release, to freeze the data that the release stores, or to run
//! the release next to today's code.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::{BUILD_DIR, ROOT, TARGET, captured, cargo, command, succeed};
use crate::needs::{self, STORES};
use crate::programs::ALL_FEATURES;
use crate::promises::{RELEASED, extract};
use crate::run::Run;

/// What the first releases don't have, and the commit that added it. For an earlier release, the
/// writer is built with `--cfg before="<name>"`, and the store of that name is left out.
const ADDITIONS: &[(&str, &str)] = &[
    ("file", "9ad83c3"),
    ("mysql", "564ac11"),
    // Before this commit, Kubernetes stored only locks.
    ("kubernetes", "40cab90"),
    ("jobs", "ce23e3b"),
    ("http", "e262de3"),
    ("streams", "49a7fba"),
    ("marks", "ce56a76"),
    ("pauses", "9a100465"),
    ("once", "18364f48"),
    ("checks", "10dda0d"),
    ("tickets", "b5d29c4"),
    ("stacks", "63e650ab"),
];

/// The features that come with some of the [`ADDITIONS`].
const FEATURES: &[(&str, &str)] = &[
    ("mysql", "distlock/mysql"),
    ("http", "distlock/tower"),
    ("jobs", "distlock/cron"),
];

/// Adds the dumps of a release to `tests/fixtures/releases`.
pub(crate) fn freeze(run: &Run, commit: &str) {
    if !needs::provide(run, STORES) {
        return;
    }
    run.step(&format!("freeze {commit}"), &run.invocation, || {
        let commit = abbreviated(commit)?;
        let dumps = Path::new(ROOT)
            .join("tests/fixtures/releases")
            .join(&commit);
        if dumps.exists() {
            return Err(format!(
                "{commit} is frozen already. If its dumps aren't committed yet, delete {} first",
                dumps.display()
            ));
        }
        test(&commit, &dumps, "--skip share")
    });
}

/// Checks that the last release and today's code can share every store, and that `freeze` works.
pub(crate) fn share_with_the_last(run: &Run) {
    if !needs::provide(run, STORES) {
        return;
    }
    run.step("the last release", "cargo xtask full release", || {
        let dumps = Path::new(TARGET).join("releases/dumps");
        test(&abbreviated(RELEASED)?, &dumps, "")
    });
}

/// Returns a commit's abbreviated hash. Dumps are named after the hash, because a tag or a branch
/// can move.
fn abbreviated(commit: &str) -> Result<String, String> {
    let mut git = Command::new("git");
    git.args(["log", "-1", "--format=%H", commit, "--"]);
    match captured(git.current_dir(ROOT))? {
        (true, hash) => Ok(hash.chars().take(7).collect()),
        (false, error) => Err(format!("`{commit}` isn't a commit: {error}")),
    }
}

/// Runs the tests that need the writer. They save the release's dumps in the folder `dumps`.
fn test(commit: &str, dumps: &Path, filter: &str) -> Result<(), String> {
    let missing = missing_from(commit)?;
    let writer = build(commit, &missing)?;

    let line = format!("{ALL_FEATURES} --test it -- --ignored releases::live:: {filter}");
    let mut tests = command(&line);
    for name in missing {
        tests.args(["--skip", &format!("::{name}::")]);
    }
    succeed(tests.env("WRITER", writer).env("DUMPS", dumps))
}

/// Returns the names of the [`ADDITIONS`] that a release doesn't have.
fn missing_from(commit: &str) -> Result<Vec<&'static str>, String> {
    let mut missing = Vec::new();
    for (name, added) in ADDITIONS {
        let mut git = Command::new("git");
        git.args(["merge-base", "--is-ancestor", added, commit]);
        match captured(git.current_dir(ROOT))? {
            (true, _) => {}
            (false, error) if error.is_empty() => missing.push(*name),
            (false, error) => return Err(format!("this needs the whole Git history: {error}")),
        }
    }
    Ok(missing)
}

/// Builds the writer inside a copy of the release, and returns the path of the binary.
fn build(commit: &str, missing: &[&str]) -> Result<PathBuf, String> {
    let folder = Path::new(TARGET).join("releases");
    let source = folder.join(commit);
    if !source.exists() {
        extract(commit, &source)?;
    }

    // Keep the release outside the writer's workspace. Cargo then tells the releases apart by their
    // paths, so they can share one build folder.
    let writer = folder.join(format!("{commit}-writer"));
    let mut copy = Command::new("cp");
    copy.arg("-R").arg(Path::new(ROOT).join("tests/writer/."));
    succeed(copy.arg(&writer))?;

    let failed = |why| format!("{}: {why}", writer.display());
    let manifest = fs::read_to_string(writer.join("Cargo.toml")).map_err(failed)?;
    let manifest = manifest.replace(r#""../..""#, &format!(r#""../{commit}""#));
    fs::write(writer.join("Cargo.toml"), manifest).map_err(failed)?;
    fs::copy(source.join("Cargo.lock"), writer.join("Cargo.lock")).map_err(failed)?;

    let mut rustc = cargo();
    rustc.args(["rustc", "--target-dir", "../target"]);
    for (_, feature) in FEATURES.iter().filter(|(name, _)| !missing.contains(name)) {
        rustc.args(["--features", feature]);
    }
    rustc.arg("--");
    rustc.args(
        missing
            .iter()
            .map(|name| format!(r#"--cfg=before="{name}""#)),
    );
    succeed(rustc.env_remove(BUILD_DIR).current_dir(&writer))?;

    let binary = writer.join("writer");
    fs::copy(folder.join("target/debug/it"), &binary).map_err(failed)?;
    Ok(binary)
}
