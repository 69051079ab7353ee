//! What the supervisor does.

use std::io::{self, ErrorKind, Write};
use std::os::fd::FromRawFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use rustix::process::setsid;
use tokio::io::Interest;
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::time::sleep;

use super::program::Program;
use super::relay::Relay;
use super::{Report, STOP, Start, now, receive};
use crate::failure::{FAILED, USAGE, note};
use crate::run::descendants::{Descendants, KILL_INTERVAL};

/// A timer stops while the machine is suspended, and a daemon leaves its group without a signal. So
/// the supervisor looks this often.
const TICK: Duration = Duration::from_millis(250);

pub(crate) fn main() -> ExitCode {
    let Some(mut socket) = std::env::args_os()
        .nth(2)
        .and_then(|number| inherited(number.to_str()?.parse().ok()?))
    else {
        return ExitCode::from(USAGE);
    };
    // The parent-death signal of the command is tied to the thread that starts it, so that has to
    // be this one.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let report = runtime.and_then(|runtime| runtime.block_on(supervise(&socket)));
    let report = report.unwrap_or_else(|error| {
        Report::Failed(FAILED, format!("the supervisor can't start: {error}"))
    });
    let _ = socket.write_all(report.encode().as_bytes());
    ExitCode::SUCCESS
}

/// Takes the socket, and keeps it from the command.
fn inherited(number: i32) -> Option<UnixStream> {
    // SAFETY: `fcntl` fails unless the descriptor is open, and nothing else in this process knows
    // of it.
    unsafe {
        (libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) == 0)
            .then(|| UnixStream::from_raw_fd(number))
    }
}

async fn supervise(socket: &UnixStream) -> io::Result<Report> {
    let start = Start::read(socket)?;
    if start.has_own_group {
        // The witness has to miss a signal to the group of `distlock`, as the command does. And in
        // a new session, a read from the terminal doesn't stop the command.
        setsid()?;
    }
    let mut control = ControlSocket::new(socket, start.deadline)?;
    let mut children = signal(SignalKind::child())?;
    let descendants = Descendants::adopt();
    if cfg!(target_os = "linux") && !descendants.is_subreaper {
        note(
            "warning: this kernel has no subreaper, so a process that outlives its parent is \
             neither awaited nor stopped",
        );
    }
    let (mut relay, witness) = Relay::start().await?;
    if control.is_overdue() {
        return Ok(Report::Killed);
    }
    let program = match Program::start(&start, descendants, witness) {
        Ok(program) => program,
        Err(report) => return Ok(report),
    };
    // The command may share the group of `distlock`, and no signal to that group reaches a process
    // in another session. Another group wouldn't do: the kernel would take this process for a
    // shell, and let Ctrl-Z stop a command that nobody can continue.
    let _ = setsid();
    Ok(tokio::select! {
        report = watch(&program, &mut control, &mut children) => report,
        never = relay.forward_to(&program) => match never {},
    })
}

async fn watch(
    program: &Program,
    control: &mut ControlSocket,
    children: &mut unix::Signal,
) -> Report {
    let mut is_stopping = false;
    while !control.is_overdue() {
        if control.must_stop && !is_stopping {
            is_stopping = true;
            program.stop();
        }
        if let Some(status) = program.status() {
            // SIGKILL to the whole group may end the command before the socket of `distlock` is
            // closed.
            if ExitStatus::from_raw(status).signal() == Some(libc::SIGKILL) {
                kill(program).await;
            }
            return Report::Ended(status);
        }
        tokio::select! {
            _ = children.recv() => {}
            () = control.readable() => {}
            () = sleep(control.deadline.saturating_sub(now()).min(TICK)) => {}
        }
    }
    kill(program).await;
    Report::Killed
}

/// A process may fork while it is being listed, so this repeats. A process that isn't listed, or is
/// another user's, can only be waited for.
async fn kill(program: &Program) {
    loop {
        let must_repeat = program.kill();
        if program.status().is_some() && !must_repeat {
            return;
        }
        sleep(if must_repeat { KILL_INTERVAL } else { TICK }).await;
    }
}

/// What `distlock` has sent.
struct ControlSocket {
    socket: UnixStream,
    /// The same socket, only to wait. Tokio wouldn't read what has arrived since it last polled.
    readiness: tokio::net::UnixStream,
    deadline: Duration,
    must_stop: bool,
}

impl ControlSocket {
    fn new(socket: &UnixStream, deadline: Duration) -> io::Result<ControlSocket> {
        socket.set_nonblocking(true)?;
        let readiness = tokio::net::UnixStream::from_std(socket.try_clone()?)?;
        Ok(ControlSocket {
            socket: socket.try_clone()?,
            readiness,
            deadline,
            must_stop: false,
        })
    }

    async fn readable(&self) {
        let _ = self.readiness.readable().await;
        // This error clears the readiness.
        let _ = self
            .readiness
            .try_io::<()>(Interest::READABLE, || Err(ErrorKind::WouldBlock.into()));
    }

    /// Reads what has arrived first, so a late supervisor acts on the last deadline. It is overdue
    /// also if `distlock` is gone.
    fn is_overdue(&mut self) -> bool {
        let time = now();
        loop {
            match receive(&self.socket) {
                Ok(STOP) => self.must_stop = true,
                Ok(nanos) => self.deadline = Duration::from_nanos(nanos),
                Err(error) => {
                    return error.kind() != ErrorKind::WouldBlock || time >= self.deadline;
                }
            }
        }
    }
}
