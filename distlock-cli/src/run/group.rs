//! The command and its descendants, in a process group of their own.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, SystemTime};

use distlock::Lease;
use rustix::io::Errno;
use rustix::process::{self, Pid, Signal, WaitOptions, WaitStatus};

use super::signals::{exit_code, reset, suspend};
use super::supervisor::Supervisor;
use super::terminal::Terminal;
use crate::failure::Failure;

const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

pub(super) struct Job<'a> {
    pub(super) command: &'a [OsString],
    pub(super) ttl: Duration,
    pub(super) due: Option<SystemTime>,
}

pub(super) struct Group {
    /// That of the command, too.
    pub(super) id: Pid,
    code: Option<u8>,
    /// Whether job control has stopped the command.
    is_suspended: bool,
    terminal: Terminal,
}

impl Group {
    pub(super) fn start(job: &Job<'_>, lease: &Lease, supervisor: &Supervisor) -> Result<Group, Failure> {
        let (program, arguments) = job.command.split_first().ok_or_else(|| Failure::new("no command is given"))?;
        let mut command = Command::new(program);
        command.args(arguments).process_group(0).env("DISTLOCK_KEY", lease.key()).env_remove("DISTLOCK_FENCING_TOKEN");
        command.envs(lease.fencing_token().map(|token| ("DISTLOCK_FENCING_TOKEN", token.to_string())));
        command.envs(job.due.map(|due| ("DISTLOCK_DUE", humantime::format_rfc3339_seconds(due).to_string())));
        // Descendants that outlive their parents become our children, so we learn when the last one has ended.
        #[cfg(target_os = "linux")]
        process::set_child_subreaper(Some(process::getpid())).map_err(io::Error::from)?;
        let register = supervisor.registration()?;
        // SAFETY: between fork and exec, this only makes system calls. It allocates nothing, and takes no lock.
        unsafe {
            command.pre_exec(move || {
                // `pkill -9 distlock` ends the supervisor, too.
                #[cfg(target_os = "linux")]
                process::set_parent_process_death_signal(Some(Signal::KILL))?;
                // A shell ignores these in `$(..)`. They tell us when the command needs the terminal.
                [Signal::TTIN, Signal::TTOU].into_iter().for_each(reset);
                register()
            });
        }
        let child = command.spawn().map_err(|error| {
            let code = if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE };
            let name = program.to_string_lossy();
            let hint = if name.contains(' ') { "; no shell reads it, so write `-- sh -c '..'` for one" } else { "" };
            Failure::with(code, format!("`{name}` can't be run: {error}{hint}"))
        })?;
        Ok(Group { id: Pid::from_child(&child), code: None, is_suspended: false, terminal: Terminal::default() })
    }

    /// An error means that the group is empty.
    pub(super) fn signal(&self, signal: Signal) {
        let _ = process::kill_process_group(self.id, signal);
    }

    /// Takes in what has become of our children. Returns the command's exit code once its group is empty.
    pub(super) fn reap(&mut self) -> Option<u8> {
        let (id, options) = (self.id, WaitOptions::NOHANG | WaitOptions::UNTRACED);
        self.wait_for(|| process::wait(options));
        let has_members = self.wait_for(|| process::waitpgid(id, options));
        self.code.filter(|_| !has_members)
    }

    /// Returns whether some of these children are left.
    fn wait_for(&mut self, wait: impl Fn() -> Result<Option<(Pid, WaitStatus)>, Errno>) -> bool {
        loop {
            match wait() {
                Ok(Some((id, status))) => match status.stopping_signal().and_then(Signal::from_named_raw) {
                    // This is how an editor handles Ctrl-Z.
                    Some(Signal::STOP) if self.terminal.is_lent() => self.stopped(Signal::TSTP),
                    Some(Signal::STOP) => {}
                    Some(signal) => self.stopped(signal),
                    None if id == self.id => {
                        let code = status.exit_status().and_then(|code| code.try_into().ok());
                        self.code = code.or(status.terminating_signal().map(exit_code));
                    }
                    None => {}
                },
                Err(Errno::INTR) => {}
                other => return other.is_ok(),
            }
        }
    }

    /// The group has used the terminal from the background, or somebody has pressed Ctrl-Z.
    fn stopped(&mut self, signal: Signal) {
        if !std::mem::replace(&mut self.is_suspended, true)
            && (signal == Signal::TSTP || !self.terminal.give_to(self.id))
        {
            // The shell sees only this process. It returns here after `fg` or `bg`.
            self.terminal.take_back();
            suspend();
        }
    }

    /// Continues a suspended command. Call it only while the lock is held.
    pub(super) fn resume(&mut self) {
        if std::mem::take(&mut self.is_suspended) {
            self.signal(Signal::CONT);
        }
    }
}
