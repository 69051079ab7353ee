//! Records how a released version of the CLI behaves in each of the safe setups that
//! `distlock-cli/tests/setups` lists.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::{BUILD_DIR, ROOT, TARGET, captured, cargo, command, succeed};
use crate::needs::{self, STORES};
use crate::promises::extract;
use crate::run::Run;

const TABLE: &str = "cargo test --workspace --all-features --test setups -- --include-ignored";

/// Records the CLI's behavior at each of these commits, and then compares the current CLI with all
/// recordings.
pub(crate) fn record_and_compare(run: &Run, commits: &[&str]) {
    if !needs::provide(run, STORES) {
        return;
    }
    for commit in commits {
        let repeat = format!("cargo xtask setups {commit}");
        run.step(&format!("set-ups of {commit}"), &repeat, || {
            record(&abbreviated(commit)?)
        });
    }
    run.command("set-ups of today", TABLE);
}

/// Returns a commit's abbreviated hash. Recordings are named after the hash, because a tag or a
/// branch can move.
fn abbreviated(commit: &str) -> Result<String, String> {
    let mut git = Command::new("git");
    git.args(["log", "-1", "--format=%H", commit, "--"]);
    match captured(git.current_dir(ROOT))? {
        (true, hash) => Ok(hash.chars().take(7).collect()),
        (false, error) => Err(format!("`{commit}` is no commit: {error}")),
    }
}

fn record(commit: &str) -> Result<(), String> {
    let binary = build(commit)?;
    succeed(
        command(&format!("{TABLE} --skip recordings::"))
            .env("SETUPS_BINARY", binary)
            .env("SETUPS_RECORD", commit),
    )
}

/// Builds the CLI at a commit with the same features as `cargo install`, and returns its path.
fn build(commit: &str) -> Result<PathBuf, String> {
    let folder = Path::new(TARGET).join("setups").join(commit);
    let source = folder.join("source");
    // Use a separate build folder, because Cargo could otherwise mistake another commit's binary
    // for this one.
    let target = folder.join("target");
    let binary = target.join("debug/distlock");
    if !binary.exists() {
        extract(commit, &source)?;
        succeed(
            cargo()
                .args(["build", "--locked", "--package", "distlock-cli"])
                .arg("--target-dir")
                .arg(&target)
                .env_remove(BUILD_DIR)
                .current_dir(&source),
        )?;
    }
    Ok(binary)
}
