//! Starts and signals the command and its descendants, and decides when the work has finished.
//!
//! This code runs in the supervisor. A *member* is a descendant that is in the command's initial
//! process group, or in a group that the command leads. After the command has exited, the work is
//! unfinished as long as either of these remains:
//!
//! - A member, such as a script's background job.
//! - Any other descendant that still shares our standard output or standard error.
//!
//! All other descendants are treated as daemons, and are allowed to outlive the lock.
//!
//! However, if the command is interrupted or asked to terminate, the processes that it leaves in
//! other groups might be unfinished work rather than daemons, as happens under `su -c`. The
//! supervisor then sends SIGTERM to those processes and waits for them.
//!
//! A process list may be incomplete, so it can only prove that work remains. The end of the work is
//! always confirmed with `waitid`.

use std::cell::{Cell, RefCell};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::time::Instant;

use rustix::process::{Pid, Signal, WaitId, getpid, kill_process, kill_process_group};

use super::shell::Shell;
use super::{Report, Start};
use crate::failure::TIMED_OUT;
use crate::run::descendants::{Descendants, Process, has_child, reap};
use crate::run::signals::{ENDING, code_of, exit_code, pass_on_sigpipe};

const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

/// The running command. The event loop and the relay share it within one task.
pub(super) struct Program {
    descendants: Descendants,
    /// The pid of the command.
    id: Pid,
    /// The process group in which the command starts. A signal that reached the witness has reached
    /// this group, too.
    first_group: i32,
    /// The command's wait status, once it is reaped.
    status: Cell<Option<i32>>,
    /// What was still running at the most recent check after the command exited.
    remains: Cell<Remains>,
    /// Whether the supervisor has received SIGINT, SIGQUIT or SIGTERM.
    was_interrupted: Cell<bool>,
    /// When the descendants in other process groups were sent SIGTERM. From then on, no descendant
    /// is treated as a daemon.
    terminated_at: Cell<Option<Instant>>,
    /// The witness process (see `relay.rs`). It is also our child, so it must exit before we can
    /// use `waitid` to check for other children.
    witness: RefCell<Option<Shell>>,
}

/// The processes that the supervisor has to wait for after the command has exited.
#[derive(Clone, Copy, PartialEq)]
enum Remains {
    Nothing,
    BackgroundWork,
    /// The process list shows no remaining work, but the witness hasn't exited yet.
    Witness,
}

impl Program {
    /// Spawns the command. On failure, returns a report that explains why the command can't be run.
    pub(super) fn start(
        start: &Start,
        mut descendants: Descendants,
        witness: Option<Shell>,
    ) -> Result<Program, Report> {
        if let Some(shell) = &witness {
            descendants.exclude(shell.id());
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
                // Have the kernel kill the command if the supervisor dies. After
                // `pkill -9 -f distlock`, none of our processes would be left to kill it.
                #[cfg(target_os = "linux")]
                rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
                pass_on_sigpipe();
                Ok(())
            });
        }
        let id = Pid::from_child(&program.spawn().map_err(|error| not_started(name, &error))?);

        // SAFETY: `getpgrp` only returns a number. We use libc because the result is 0 for a group
        // outside this PID namespace, which rustix can't represent.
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
            remains: Cell::new(Remains::Nothing),
            was_interrupted: Cell::new(false),
            terminated_at: Cell::new(None),
            witness: RefCell::new(witness),
        })
    }

    /// Reaps children, and returns the command's wait status once the work has finished.
    ///
    /// After an interrupted command exits, this method also sends SIGTERM, once, to the descendants
    /// in other process groups.
    pub(super) fn status(&self) -> Option<i32> {
        if let Some(status) = reap(self.id) {
            self.status.set(Some(status));
        }
        let status = self.status.get()?;

        // Check whether the exit code indicates an interruption. `was_interrupted` isn't enough,
        // because the signal might have been sent only to the command, or might not have reached us
        // yet.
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

        self.remains.set(self.find_remains());
        (self.remains.get() == Remains::Nothing).then_some(status)
    }

    /// Records that `signal` has arrived for the command, before it is forwarded.
    pub(super) fn record(&self, signal: Signal) {
        // Ignore SIGHUP, which may just be a request to reload. It shouldn't stop daemons or change
        // the exit code.
        if ENDING.contains(&signal) && signal != Signal::HUP {
            self.was_interrupted.set(true);

            // If the command succeeded but this signal interrupts its background processes, the
            // caller must not see a success. Pretend that the signal terminated the command. A wait
            // status that equals a signal's number means "terminated by that signal".
            if self.status.get() == Some(0) && self.remains.get() == Remains::BackgroundWork {
                self.status.set(Some(signal.as_raw()));
            }
        }
    }

    /// Returns what is left after the command has exited.
    fn find_remains(&self) -> Remains {
        let all = self.descendants.list();
        let awaits_all = self.terminated_at.get().is_some();
        let is_own =
            |process: &Process| process.parent == getpid().as_raw_pid() && self.is_member(process);
        if all
            .iter()
            .flatten()
            .any(|process| awaits_all || is_own(process))
        {
            return Remains::BackgroundWork;
        }

        // Wait for any process that shares our output. Skip this check if SIGKILL terminated the
        // command, because the supervisor then kills the remaining processes.
        if self.status.get() != Some(libc::SIGKILL)
            && let Some(Process { id, .. }) =
                all.iter().flatten().find(|process| process.shares_output())
        {
            self.descendants.warn(format!(
                "holding the lock until background process {id} exits; if the process is a daemon, \
                 redirect its stdout and stderr so that distlock doesn't wait for it"
            ));
            return Remains::BackgroundWork;
        }

        if let Some(witness) = self.witness.borrow_mut().as_mut()
            && !witness.try_finish()
        {
            return Remains::Witness;
        }

        // The process list shows no remaining work, but it might be incomplete, so confirm with the
        // kernel. If listing failed, we can't recognize daemons, so we wait for every child.
        let mut groups = Pid::from_raw(self.first_group).into_iter().chain([self.id]);
        let has_work = if all.is_none() || awaits_all {
            has_child(WaitId::All)
        } else {
            groups.any(|group| has_child(WaitId::Pgid(Some(group))))
        };

        if has_work {
            Remains::BackgroundWork
        } else {
            Remains::Nothing
        }
    }

    /// Forwards `signal` to the descendants in the command's process groups (see `is_member`),
    /// skipping those that already received it directly.
    ///
    /// Other process groups are included only after the supervisor has sent them SIGTERM. Until
    /// then, the command is responsible for passing signals on to them.
    pub(super) fn forward(&self, signal: Signal, has_reached_first_group: bool) {
        let all = self.descendants.list().unwrap_or_default();
        if all.is_empty() && !has_reached_first_group {
            self.signal_command(signal);
        }

        let has_it =
            |process: &Process| has_reached_first_group && process.group == self.first_group;

        // Skip the other process groups for one second after `status` sends them SIGTERM. The
        // signal that we are forwarding might be what terminated the command and triggered that
        // SIGTERM, in which case those groups would be signalled twice.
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

    /// Sends SIGTERM to all descendants. Then sends SIGCONT, so that any paused process resumes and
    /// can handle the SIGTERM.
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

    /// Sends SIGKILL once to each descendant. Returns `true` if the signal reached any process, or
    /// if there might be a descendant that we failed to list.
    pub(super) fn kill(&self) -> bool {
        // Kill the witness without waiting for its last reports. We don't need them to detect an
        // interruption, because killed work is never reported as a success.
        self.witness.take();

        // Find the descendants before killing the command. Without a subreaper, its children drop
        // out of our process tree when it dies.
        let must_repeat = self.descendants.signal(Signal::KILL);
        self.signal_command(Signal::KILL);

        // Also kill the command's process group, which works without a process list. Only do so if
        // one of our children is in the group, which proves that its ID hasn't been reused.
        if has_child(WaitId::Pgid(Some(self.id))) {
            let _ = kill_process_group(self.id, Signal::KILL);
        }

        must_repeat
    }

    /// Signals only the command itself, which works even without a process list. Does nothing once
    /// the command is reaped, because its pid might have been reused.
    fn signal_command(&self, signal: Signal) {
        if self.status.get().is_none() {
            let _ = kill_process(self.id, signal);
        }
    }

    /// Returns whether `process` is in the command's initial process group, or in a group that the
    /// command leads. For example, `timeout` creates and leads its own group. A process in any
    /// other group might be a daemon.
    fn is_member(&self, process: &Process) -> bool {
        [self.first_group, self.id.as_raw_pid()].contains(&process.group)
    }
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
