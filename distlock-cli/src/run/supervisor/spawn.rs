//! Spawns the command, or explains why it can't be run.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use rustix::process::Pid;

use super::{Report, Start};
use crate::run::signals::pass_on_sigpipe;

const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

/// Spawns the command, and returns its pid.
pub(super) fn spawn(start: &Start) -> Result<Pid, Report> {
    let Start {
        command,
        has_own_group,
        ..
    } = start;
    let name = command.first().map_or_default(OsString::as_os_str);
    let mut program = Command::new(name);
    if *has_own_group {
        program.process_group(0);
    }

    // SAFETY: between fork and exec, this only makes system calls. It allocates nothing, and
    // takes no lock.
    unsafe {
        program.args(command.iter().skip(1)).pre_exec(|| {
            // Have the kernel kill the command if the supervisor dies. After
            // `pkill -9 -f distlock`, none of our processes would be left to kill it.
            #[cfg(target_os = "linux")]
            rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
            pass_on_sigpipe();
            Ok(())
        });
    }

    let child = program.spawn().map_err(|error| not_started(name, &error))?;
    Ok(Pid::from_child(&child))
}

/// Returns the report for a failed spawn, with a hint for the common mistakes.
fn not_started(name: &OsStr, error: &io::Error) -> Report {
    let is_missing = error.kind() == io::ErrorKind::NotFound;

    // `exec` also fails with "not found" if the script exists and its interpreter doesn't.
    let cause = match interpreter(name) {
        Some(path) if is_missing && path.ends_with('\r') => {
            format!(
                "its interpreter `{path}` ends in a carriage return; convert the script to Unix \
                 line endings"
            )
        }
        Some(path) if is_missing => format!("its interpreter `{path}` doesn't exist"),
        _ if name.as_encoded_bytes().contains(&b' ') => {
            format!("{error}; no shell reads it, so write `sh -c '..'` for one")
        }
        _ => error.to_string(),
    };

    let code = if is_missing {
        NOT_FOUND
    } else {
        NOT_EXECUTABLE
    };
    Report::Failed(code, format!("`{}` can't be run: {cause}", name.display()))
}

/// Returns the path after the `#!`, if `name` is a script.
fn interpreter(name: &OsStr) -> Option<String> {
    let file = if name.as_encoded_bytes().contains(&b'/') {
        Path::new(name).to_owned()
    } else {
        std::env::split_paths(&std::env::var_os("PATH")?)
            .map(|folder| folder.join(name))
            .find(|file| file.is_file())?
    };
    if !file.is_file() {
        return None;
    }

    let mut start = Vec::new();
    File::open(file)
        .ok()?
        .take(256)
        .read_to_end(&mut start)
        .ok()?;

    let line = String::from_utf8_lossy(start.strip_prefix(b"#!")?);
    line.trim_start_matches([' ', '\t'])
        .split([' ', '\t', '\n'])
        .next()
        .map(str::to_owned)
}
