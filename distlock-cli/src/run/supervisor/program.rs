//! The command, as its parent sees it.

use std::cell::Cell;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::time::Instant;

use rustix::process::{Pid, Signal, WaitId, getpid, kill_process, kill_process_group};

use super::{Report, Start};
use crate::run::descendants::{Descendants, Process, has_child, reap};
use crate::run::signals::{ENDING, TIMED_OUT, code_of, exit_code, pass_on_sigpipe};

const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

pub(super) struct Program {
    descendants: Descendants,
    id: Pid,
    /// The process group in which the command starts. A signal that has reached the witness has
    /// reached this group.
    first_group: i32,
    status: Cell<Option<i32>>,
    /// Whether the command was asked to end.
    was_interrupted: Cell<bool>,
    /// When the other process groups got SIGTERM. What an interrupted command leaves may be
    /// unfinished work, as under `su -c`. So from then on, nothing counts as a daemon.
    terminated_at: Cell<Option<Instant>>,
    /// The witness is a child, too. So it has to end before the kernel can tell whether others are
    /// left.
    witness: Cell<Option<Shell>>,
}

impl Program {
    pub(super) fn start(
        start: &Start,
        mut descendants: Descendants,
        witness: Option<Shell>,
    ) -> Result<Program, Report> {
        if let Some(Shell(shell)) = &witness {
            descendants.exclude(Pid::from_child(shell));
        }
        let Start {
            command,
            has_own_group,
            ..
        } = start;
        let name = command.first().map(OsString::as_os_str).unwrap_or_default();
        let mut program = Command::new(name);
        if *has_own_group {
            program.process_group(0);
        }
        // SAFETY: between fork and exec, this only makes system calls. It allocates nothing, and
        // takes no lock.
        unsafe {
            program.args(command.iter().skip(1)).pre_exec(|| {
                // `pkill -9 -f distlock` ends both `distlock` and the supervisor.
                #[cfg(target_os = "linux")]
                rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
                pass_on_sigpipe();
                Ok(())
            });
        }
        let id = Pid::from_child(&program.spawn().map_err(|error| not_started(name, &error))?);
        // SAFETY: this only returns a number. rustix can't return the 0 of a group outside this PID
        // namespace.
        let first_group = if *has_own_group {
            id.as_raw_pid()
        } else {
            unsafe { libc::getpgrp() }
        };
        Ok(Program {
            descendants,
            id,
            first_group,
            status: Cell::new(None),
            was_interrupted: Cell::new(false),
            terminated_at: Cell::new(None),
            witness: Cell::new(witness),
        })
    }

    /// Returns the status of `wait` once the command and its background processes have ended.
    pub(super) fn status(&self) -> Option<i32> {
        if let Some(status) = reap(self.id) {
            self.status.set(Some(status));
        }
        let status = self.status.get()?;
        // A signal may have reached the command alone, or before it reaches this process.
        let code = code_of(ExitStatus::from_raw(status));
        let is_by_signal = code == TIMED_OUT
            || ENDING
                .iter()
                .any(|signal| code == exit_code(signal.as_raw()));
        if self.terminated_at.get().is_none() && (self.was_interrupted.get() || is_by_signal) {
            for process in self.descendants.list().unwrap_or_default() {
                if !self.is_member(&process) {
                    let _ = kill_process(process.id, Signal::TERM);
                }
            }
            self.terminated_at.set(Some(Instant::now()));
        }
        (!self.has_background_processes()).then_some(status)
    }

    /// Notes a signal for the command as soon as it arrives.
    pub(super) fn record(&self, signal: Signal) {
        // SIGHUP may only ask for a reload.
        if ENDING.contains(&signal) && signal != Signal::HUP {
            self.was_interrupted.set(true);
            // The command has succeeded, but its background processes are interrupted. The work
            // must not count as done.
            if self.status.get() == Some(0) {
                self.status.set(Some(signal.as_raw()));
            }
        }
    }

    fn has_background_processes(&self) -> bool {
        let all = self.descendants.list();
        let awaits_all = self.terminated_at.get().is_some();
        let is_own =
            |process: &Process| process.parent == getpid().as_raw_pid() && self.is_member(process);
        if all
            .iter()
            .flatten()
            .any(|process| awaits_all || is_own(process))
        {
            return true;
        }
        // After SIGKILL, the supervisor kills what is left.
        if self.status.get() != Some(libc::SIGKILL)
            && let Some(Process { id, .. }) =
                all.iter().flatten().find(|process| process.shares_output())
        {
            self.descendants.warn(format!(
                "process {id} keeps the lock; if it is a daemon, redirect its output and errors"
            ));
            return true;
        }
        // The list may have gaps. Without one, daemons are awaited, too.
        self.witness.set(None);
        let mut groups = Pid::from_raw(self.first_group).into_iter().chain([self.id]);
        if all.is_none() || awaits_all {
            return has_child(WaitId::All);
        }
        groups.any(|group| has_child(WaitId::Pgid(Some(group))))
    }

    /// Sends a signal to the command and its descendants, but for those that have it already. While
    /// the command runs, it is left to pass the signal on to other process groups.
    pub(super) fn forward(&self, signal: Signal, has_reached_first_group: bool) {
        let all = self.descendants.list().unwrap_or_default();
        if all.is_empty() && !has_reached_first_group {
            self.signal_command(signal);
        }
        let has_it =
            |process: &Process| has_reached_first_group && process.group == self.first_group;
        // A signal that has ended the command a moment ago has reached the other groups as SIGTERM.
        let is_for_all = self
            .terminated_at
            .get()
            .is_some_and(|time| time.elapsed().as_secs() > 0);
        for process in &all {
            if (is_for_all || self.is_member(process)) && !has_it(process) {
                let _ = kill_process(process.id, signal);
            }
        }
    }

    /// Asks all descendants to end, also those that are paused.
    pub(super) fn stop(&self) {
        self.terminated_at.set(Some(Instant::now()));
        for signal in [Signal::TERM, Signal::CONT] {
            if self.descendants.list().is_some() {
                self.descendants.signal(signal);
            } else {
                self.signal_command(signal);
            }
        }
    }

    /// Returns whether SIGKILL has reached any process, or may have missed one.
    pub(super) fn kill(&self) -> bool {
        // Outside Linux, the descendants are found only while their parents live.
        let must_repeat = self.descendants.signal(Signal::KILL);
        self.signal_command(Signal::KILL);
        // A group needs no list. The child in it shows that its id hasn't been given to another
        // group.
        if has_child(WaitId::Pgid(Some(self.id))) {
            let _ = kill_process_group(self.id, Signal::KILL);
        }
        must_repeat
    }

    /// This works also where no processes can be listed.
    fn signal_command(&self, signal: Signal) {
        if self.status.get().is_none() {
            let _ = kill_process(self.id, signal);
        }
    }

    /// A command such as `timeout` makes a group of its own. A process in any other group may be a
    /// daemon.
    fn is_member(&self, process: &Process) -> bool {
        [self.first_group, self.id.as_raw_pid()].contains(&process.group)
    }
}

fn not_started(name: &OsStr, error: &io::Error) -> Report {
    let is_missing = error.kind() == io::ErrorKind::NotFound;
    let cause = match interpreter(name).filter(|_| is_missing) {
        Some(path) if path.ends_with('\r') => {
            format!(
                "its interpreter `{path}` ends in a carriage return; convert the script to Unix \
                 line endings"
            )
        }
        Some(path) => format!("its interpreter `{path}` doesn't exist"),
        None if name.as_encoded_bytes().contains(&b' ') => {
            format!("{error}; no shell reads it, so write `sh -c '..'` for one")
        }
        None => error.to_string(),
    };
    let code = if is_missing {
        NOT_FOUND
    } else {
        NOT_EXECUTABLE
    };
    Report::Failed(code, format!("`{}` can't be run: {cause}", name.display()))
}

/// The path after the `#!` of a script.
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

/// The relay's witness. It is killed on drop.
pub(super) struct Shell(pub(super) Child);

impl Drop for Shell {
    fn drop(&mut self) {
        // `try_wait` fails if the shell was reaped with the other children, and its id may be
        // another process's by now.
        if matches!(self.0.try_wait(), Ok(None)) && self.0.kill().is_ok() {
            let _ = self.0.wait();
        }
    }
}
