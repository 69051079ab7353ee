//! Installs Debian packages for their binaries, and disables the services that come with them.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::{captured, command, runs, succeed};

pub(crate) fn install(packages: &[&str]) -> Result<(), String> {
    if packages.is_empty() {
        return Ok(());
    }
    if !runs("apt-get", "--version") {
        return Err(format!(
            "there is no apt-get to install {}",
            packages.join(", ")
        ));
    }

    let failed = |why| format!("running apt-get as root has failed ({why})");
    let before = services();
    succeed(&mut as_root(&["apt-get", "update"])).map_err(failed)?;
    let installed = succeed(
        as_root(&["apt-get", "install", "--yes", "--no-install-recommends"]).args(packages),
    );

    // Disable every service that has appeared, because dependencies can add services too. Do this
    // even if the installation failed, because a partial installation may have added some.
    for file in services().difference(&before) {
        let name = &*file.file_name().unwrap_or_default().to_string_lossy();
        println!("==> stopping and disabling {name}");
        let commands = if file.starts_with("/etc/init.d") {
            [["service", name, "stop"], ["update-rc.d", name, "disable"]]
        } else {
            [["systemctl", "stop", name], ["systemctl", "disable", name]]
        };
        for command in commands {
            // Continue after a failure, because some of these commands fail if there is nothing to
            // do, as in a container without systemd.
            if let Ok((false, output)) = captured(&mut as_root(&command)) {
                println!("{}: {}", command.join(" "), output.trim());
            }
        }
    }
    installed.map_err(failed)
}

/// Unpacks the packages into `folder`, along with any dependencies that aren't installed.
pub(crate) fn unpack(packages: &str, folder: &Path) -> Result<(), String> {
    let downloads = folder.join("downloads");
    let failed = |why| format!("{}: {why}", downloads.display());
    fs::create_dir_all(&downloads).map_err(failed)?;

    succeed(&mut as_root(&["apt-get", "update"]))?;
    let simulation =
        format!("apt-get install --simulate --reinstall --no-install-recommends {packages}");
    let (is_possible, plan) = captured(&mut command(&simulation))?;
    if !is_possible {
        return Err(plan);
    }

    let steps = plan.lines().filter_map(|line| line.strip_prefix("Inst "));
    let names = steps.filter_map(|step| step.split(' ').next());
    succeed(
        command("apt-get download")
            .args(names)
            .current_dir(&downloads),
    )?;

    for package in fs::read_dir(&downloads).map_err(failed)? {
        let package = package.map_err(failed)?.path();
        succeed(command("dpkg --extract").arg(package).arg(folder))?;
    }
    fs::remove_dir_all(&downloads).map_err(failed)
}

/// Returns the init scripts and systemd units. Templates, which have `@` in their names, are
/// skipped because they only run through another unit.
fn services() -> BTreeSet<PathBuf> {
    let entries = ["/etc/init.d", "/lib/systemd/system"]
        .into_iter()
        .flat_map(fs::read_dir)
        .flatten()
        .flatten();
    entries
        .map(|entry| entry.path())
        .filter(|path| path.is_file() && !path.to_string_lossy().contains('@'))
        .collect()
}

/// Returns a command that runs as root. `env` comes after `sudo`, because `sudo` drops its caller's
/// environment variables.
fn as_root(words: &[&str]) -> Command {
    let is_root = Command::new("id")
        .arg("-u")
        .output()
        .is_ok_and(|id| id.stdout.trim_ascii() == b"0");
    let mut command = Command::new(if is_root { "env" } else { "sudo" });
    command
        .args((!is_root).then_some("env"))
        .arg("DEBIAN_FRONTEND=noninteractive")
        .args(words);
    command
}
