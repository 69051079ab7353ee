//! A second process that kills the command's process group at a deadline, or when `distlock` is gone. So the command ends within its lease
//! also if `distlock` is paused or killed.
//!
//! Its standard input is a socket with 64-bit numbers: a deadline in nanoseconds, the negative id of the group, or 0 for the end.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, kill_process_group};
use rustix::time::{ClockId, clock_gettime};

use super::signals::{FORWARDED, ignore};

const ARGUMENT: &str = "--supervise";

/// A timer stops while the machine is suspended, so the supervisor reads the clock at least this often.
const TICK: Duration = Duration::from_millis(250);

/// The handle in `distlock`. If it is dropped without [`dismiss`](Self::dismiss), the group is killed.
pub(super) struct Supervisor {
    socket: UnixStream,
    deadline: Duration,
}

impl Supervisor {
    pub(super) fn start() -> io::Result<Supervisor> {
        let (socket, theirs) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        // The file may have been replaced during the wait.
        let program = if cfg!(target_os = "linux") { "/proc/self/exe".into() } else { std::env::current_exe()? };
        let mut command = Command::new(program);
        command.arg0("distlock").arg(ARGUMENT).process_group(0);
        command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        Ok(Supervisor { socket, deadline: Duration::MAX })
    }

    /// Returns what the command's process calls before `exec`, so that it never runs unsupervised.
    pub(super) fn registration(&self) -> io::Result<impl Fn() -> io::Result<()> + use<>> {
        let socket = self.socket.try_clone()?;
        Ok(move || send(&socket, -i64::from(getpid().as_raw_nonzero().get())))
    }

    /// If the supervisor can't be told, `distlock` still keeps the deadline itself.
    pub(super) fn kill_at(&mut self, deadline: Duration) {
        if self.deadline.abs_diff(deadline) >= Duration::from_millis(1) {
            self.deadline = deadline;
            let _ = send(&self.socket, deadline.as_nanos().try_into().unwrap_or(i64::MAX).max(1));
        }
    }

    /// The group is empty, so its id may soon be another one's.
    pub(super) fn dismiss(self) {
        let _ = send(&self.socket, 0);
    }
}

fn send(mut socket: &UnixStream, message: i64) -> io::Result<()> {
    socket.write_all(&message.to_ne_bytes())
}

/// A clock that all processes share, and that goes on during a suspend. If it fails, every deadline has passed.
pub(super) fn now() -> Duration {
    #[cfg(target_os = "linux")]
    const CLOCK: ClockId = ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    const CLOCK: ClockId = ClockId::Monotonic;
    Duration::try_from(clock_gettime(CLOCK)).unwrap_or(Duration::MAX / 2)
}

pub(crate) fn is_this_process() -> bool {
    std::env::args_os().nth(1).is_some_and(|first| first == ARGUMENT)
}

pub(crate) fn main() -> ExitCode {
    // A service manager signals all processes of a unit.
    FORWARDED.into_iter().for_each(ignore);
    let Ok(socket) = io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from) else { return ExitCode::FAILURE };
    if let Some(group) = supervise(&socket) {
        let _ = kill_process_group(group, Signal::KILL);
    }
    ExitCode::SUCCESS
}

/// Returns the group when it has to be killed.
fn supervise(mut socket: &UnixStream) -> Option<Pid> {
    let (mut group, mut deadline, mut message) = (None, Duration::MAX, [0; 8]);
    loop {
        let timeout = deadline.saturating_sub(now()).clamp(Duration::from_millis(1), TICK);
        // What has arrived counts first, so a late supervisor acts on the last deadline.
        match socket.set_read_timeout(Some(timeout)).and_then(|()| socket.read_exact(&mut message)) {
            Ok(()) => match i64::from_ne_bytes(message) {
                0 => return None,
                id @ ..0 => group = i32::try_from(id.unsigned_abs()).ok().and_then(Pid::from_raw),
                nanos => deadline = Duration::from_nanos(nanos.unsigned_abs()),
            },
            Err(error) if error.kind() == ErrorKind::WouldBlock && (group.is_none() || now() < deadline) => {}
            Err(_) => return group,
        }
    }
}
