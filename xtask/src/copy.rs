//! Copies the repository, for the checks that need to modify its files.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use crate::command::{BUILD_DIR, ROOT, TARGET, command, succeed};

/// Makes `target/<name>` a copy of the repository, and returns its path.
pub(crate) fn of_repository(name: &str) -> Result<PathBuf, String> {
    let copy = Path::new(TARGET).join(name);
    mirror(Path::new(ROOT), &copy).map_err(|why| format!("can't copy the repository: {why}"))?;

    // Share the installed tools with the copy, because the harness looks for the conda-forge
    // servers under the copy's own `target` folder.
    let tools = copy.join("target/tools");
    if tools.symlink_metadata().is_err() {
        fs::create_dir_all(copy.join("target"))
            .map_err(|why| format!("{}: {why}", copy.display()))?;
        succeed(
            Command::new("ln")
                .arg("-s")
                .arg(Path::new(TARGET).join("tools"))
                .arg(tools),
        )?;
    }
    Ok(copy)
}

/// Returns a command that runs in the copy and uses the copy's own build folder. If the build
/// folder were shared, Cargo could mistake the copy's crates for the original ones.
pub(crate) fn command_in(copy: &Path, line: &str) -> Command {
    let mut command = command(line);
    command
        .current_dir(copy)
        .env("CARGO_TARGET_DIR", copy.join("target"))
        .env_remove(BUILD_DIR);
    command
}

/// Returns whether the entry `name` in `folder` belongs to Git or Cargo. Such entries are neither
/// copied nor removed from the copy. A `target` directory with no `Cargo.toml` next to it is one of
/// our Rust modules, so it is copied as usual.
fn is_left_out(folder: &Path, name: &OsStr) -> bool {
    name == ".git" || name == "target" && folder.join("Cargo.toml").exists()
}

/// Copies only the files that differ, so that the next run has little to rebuild.
fn mirror(from: &Path, to: &Path) -> io::Result<()> {
    if from.is_file() {
        let content = fs::read(from)?;
        return if fs::read(to).is_ok_and(|old| old == content) {
            Ok(())
        } else {
            fs::write(to, content)
        };
    }

    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        if !is_left_out(from, &name) {
            mirror(&from.join(&name), &to.join(&name))?;
        }
    }
    remove_deleted(from, to)
}

/// Removes files that an earlier run copied but that no longer exist in the repository. This
/// matters because some tests read every file in a folder.
fn remove_deleted(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(to)? {
        let entry = entry?;
        let name = entry.file_name();
        if is_left_out(from, &name) || from.join(&name).exists() {
            continue;
        }

        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[test]
fn a_folder_named_target_is_skipped_only_at_the_repository_root() {
    let (root, name) = (Path::new(ROOT), OsStr::new("target"));
    assert!(is_left_out(root, name));
    assert!(!is_left_out(&root.join("src"), name));
}
