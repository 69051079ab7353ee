//! A second process, which is the command's parent. It kills the command and its descendants at a
//! deadline, or when `distlock` is gone. So they end within the lease also if `distlock` is paused
//! or killed.
//!
//! The two share a socket. `distlock` sends a [`Start`], and then 64-bit numbers: a deadline in
//! nanoseconds, or [`STOP`]. The supervisor ends with a [`Report`].

mod process;
mod program;
mod relay;

use std::ffi::{OsStr, OsString};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::Pid;
use rustix::time::{ClockId, clock_gettime};

pub(crate) use self::process::main;
use super::signals::pass_on_sigpipe;

const ARGUMENT: &str = "--supervise";

/// Asks all descendants to end, by SIGTERM.
const STOP: u64 = 0;

/// The first message. The command isn't among the supervisor's arguments, because
/// `pkill -9 -f backup.sh` would match those.
pub(super) struct Start {
    pub(super) command: Vec<OsString>,
    pub(super) deadline: Duration,
    /// Whether the command leads a new process group, or shares that of `distlock`.
    pub(super) has_own_group: bool,
}

/// What has become of the command.
pub(super) enum Report {
    /// It has ended before the deadline, with this status of `wait`.
    Ended(i32),
    Killed,
    /// It couldn't be started. This has the exit code and the message.
    Failed(u8, String),
}

/// The handle in `distlock`. If it is dropped, the command is killed.
pub(super) struct Supervisor {
    pub(super) id: Pid,
    socket: UnixStream,
    deadline: Duration,
}

impl Supervisor {
    /// `variables` are set for the command, or removed.
    pub(super) fn start(
        start: &Start,
        variables: &[(&str, Option<String>)],
    ) -> io::Result<Supervisor> {
        let (socket, theirs) = UnixStream::pair()?;
        let mut supervisor = this_program();
        supervisor
            .arg0("distlock")
            .arg(ARGUMENT)
            .arg(theirs.as_raw_fd().to_string());
        for (name, value) in variables {
            match value {
                Some(value) => supervisor.env(name, value),
                None => supervisor.env_remove(name),
            };
        }
        // SAFETY: between fork and exec, this only makes system calls. It allocates nothing, and
        // takes no lock.
        unsafe {
            supervisor.pre_exec(move || {
                pass_on_sigpipe();
                Ok(fcntl_setfd(&theirs, FdFlags::empty())?)
            });
        }
        let id = Pid::from_child(&supervisor.spawn()?);
        // This closes the other end here, so the write fails if the supervisor has ended. The
        // caller sees that end.
        drop(supervisor);
        let _ = start.write(&socket);
        socket.set_nonblocking(true)?;
        Ok(Supervisor {
            id,
            socket,
            deadline: start.deadline,
        })
    }

    /// If the supervisor can't be told, it has ended, or it keeps the last deadline.
    pub(super) fn kill_at(&mut self, deadline: Duration) {
        if self.deadline.abs_diff(deadline) >= Duration::from_millis(1)
            && send(&self.socket, nanos(deadline)).is_ok()
        {
            self.deadline = deadline;
        }
    }

    pub(super) fn stop(&self) {
        let _ = send(&self.socket, STOP);
    }

    /// Call it when the supervisor has ended. Returns `None` if it was killed.
    pub(super) fn report(mut self) -> Option<Report> {
        let mut text = Vec::new();
        // An error follows the report if the supervisor has left a deadline unread.
        let _ = self.socket.read_to_end(&mut text);
        Report::decode(str::from_utf8(&text).ok()?)
    }
}

/// Returns the command that starts this program again.
fn this_program() -> Command {
    let as_called = std::env::args_os().next().unwrap_or_default();
    match std::env::current_exe() {
        // The dynamic loader was started, with this program as its argument.
        Ok(loader)
            if loader
                .file_name()
                .is_some_and(|name| name.as_bytes().starts_with(b"ld-")) =>
        {
            let mut command = Command::new(loader);
            command.arg(as_called);
            command
        }
        // The file may have been replaced during the wait.
        Ok(_) if cfg!(target_os = "linux") => Command::new("/proc/self/exe"),
        found => Command::new(found.map_or(as_called, Into::into)),
    }
}

fn send(mut socket: &UnixStream, message: u64) -> io::Result<()> {
    socket.write_all(&message.to_ne_bytes())
}

fn receive(mut socket: &UnixStream) -> io::Result<u64> {
    let mut message = [0; 8];
    socket.read_exact(&mut message)?;
    Ok(u64::from_ne_bytes(message))
}

fn nanos(deadline: Duration) -> u64 {
    deadline
        .as_nanos()
        .try_into()
        .unwrap_or(u64::MAX)
        .max(STOP + 1)
}

impl Start {
    fn write(&self, mut socket: &UnixStream) -> io::Result<()> {
        // No argument can contain a NUL.
        let command = self.command.join(OsStr::new("\0"));
        send(socket, nanos(self.deadline))?;
        send(socket, self.has_own_group.into())?;
        send(socket, command.len() as u64)?;
        socket.write_all(command.as_bytes())
    }

    fn read(mut socket: &UnixStream) -> io::Result<Start> {
        let deadline = Duration::from_nanos(receive(socket)?);
        let has_own_group = receive(socket)? != 0;
        let mut command = vec![0; receive(socket)?.try_into().map_err(io::Error::other)?];
        socket.read_exact(&mut command)?;
        let command = command
            .split(|byte| *byte == 0)
            .map(|word| OsStr::from_bytes(word).to_owned())
            .collect();
        Ok(Start {
            command,
            deadline,
            has_own_group,
        })
    }
}

impl Report {
    fn encode(&self) -> String {
        match self {
            Report::Ended(status) => status.to_string(),
            Report::Killed => "killed".to_owned(),
            Report::Failed(code, text) => format!("{code} {text}"),
        }
    }

    fn decode(text: &str) -> Option<Report> {
        Some(match text.split_once(' ') {
            Some((code, text)) => Report::Failed(code.parse().ok()?, text.to_owned()),
            None if text == "killed" => Report::Killed,
            None => Report::Ended(text.parse().ok()?),
        })
    }
}

/// A clock that all processes share, and that goes on during a suspend. If it fails, every deadline
/// has passed.
pub(super) fn now() -> Duration {
    #[cfg(target_os = "linux")]
    const CLOCK: ClockId = ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    const CLOCK: ClockId = ClockId::Monotonic;
    Duration::try_from(clock_gettime(CLOCK)).unwrap_or(Duration::MAX / 2)
}

pub(crate) fn is_this_process() -> bool {
    std::env::args_os()
        .nth(1)
        .is_some_and(|first| first == ARGUMENT)
}
