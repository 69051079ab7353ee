//! The signals that are passed on to the command.

use std::future::poll_fn;
use std::task::Poll;
use std::{io, mem, ptr};

use rustix::process::{Signal, getpid, kill_process};
use tokio::signal::unix::{self, SignalKind};

pub(super) const FORWARDED: [Signal; 9] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TERM,
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
    Signal::TSTP,
    Signal::WINCH,
];

pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// A signal that is ignored, as by `nohup`, stays so. The command inherits that.
    pub(super) fn listen() -> io::Result<Signals> {
        let listen = |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        FORWARDED.into_iter().filter(|signal| !is_ignored(*signal)).map(listen).collect::<io::Result<_>>().map(Signals)
    }

    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|cx| {
            let arrived =
                self.0.iter_mut().find_map(|(signal, stream)| stream.poll_recv(cx).is_ready().then_some(*signal));
            arrived.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

fn is_ignored(signal: Signal) -> bool {
    // SAFETY: all zeros are a valid `sigaction`, and without a new action the call only fills that in.
    unsafe {
        let mut action: libc::sigaction = mem::zeroed();
        libc::sigaction(signal.as_raw(), ptr::null(), &raw mut action) == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}

pub(super) fn ignore(signal: Signal) {
    // SAFETY: this installs no handler.
    unsafe { libc::signal(signal.as_raw(), libc::SIG_IGN) };
}

pub(super) fn reset(signal: Signal) {
    // SAFETY: this installs no handler.
    unsafe { libc::signal(signal.as_raw(), libc::SIG_DFL) };
}

/// Ends this process by the signal. Only so does a shell take Ctrl-C as the end of its loop or script.
pub(super) fn end_by(signal: Signal) {
    reset(signal);
    let _ = kill_process(getpid(), signal);
}

/// Stops this process, and returns when it is continued.
pub(super) fn suspend() {
    let _ = kill_process(getpid(), Signal::STOP);
}

/// What a shell reports for a process that this signal has ended.
pub(super) fn exit_code(signal: i32) -> u8 {
    (128 + signal).try_into().unwrap_or(u8::MAX)
}
