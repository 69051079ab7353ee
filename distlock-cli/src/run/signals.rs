//! The signals that are passed on to the command.

use std::future::poll_fn;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::{io, mem, ptr};

use rustix::process::{Resource, Rlimit, Signal, setrlimit};
use tokio::signal::unix::{self, SignalKind};

pub(super) const FORWARDED: [Signal; 8] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TERM,
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
    Signal::WINCH,
];

/// The signals that ask a program to end.
pub(super) const ENDING: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];

/// The exit code of `timeout` after it has stopped its command.
pub(super) const TIMED_OUT: u8 = 124;

pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// A signal that is ignored, as by `nohup`, stays so. The command inherits that.
    pub(super) fn listen() -> io::Result<Signals> {
        let listen =
            |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        FORWARDED
            .into_iter()
            .filter(|signal| !is_ignored(*signal))
            .map(listen)
            .collect::<io::Result<_>>()
            .map(Signals)
    }

    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|cx| {
            let arrived = self
                .0
                .iter_mut()
                .find_map(|(signal, stream)| stream.poll_recv(cx).is_ready().then_some(*signal));
            arrived.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

fn is_ignored(signal: Signal) -> bool {
    // SAFETY: all zeros are a valid `sigaction`, and without a new action the call only fills that
    // in.
    unsafe {
        let mut action: libc::sigaction = mem::zeroed();
        libc::sigaction(signal.as_raw(), ptr::null(), &raw mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}

/// Whether this process has inherited an ignored SIGPIPE, as from systemd. Rust ignores it before
/// `main`, and resets it for a child.
static IGNORES_SIGPIPE: AtomicBool = AtomicBool::new(false);

// SAFETY: the function makes one system call and sets an atomic, which needs nothing that is set up
// later.
#[cfg(target_os = "linux")]
#[unsafe(link_section = ".init_array")]
#[used]
static BEFORE_MAIN: extern "C" fn() = {
    extern "C" fn read_sigpipe() {
        IGNORES_SIGPIPE.store(is_ignored(Signal::PIPE), Ordering::Relaxed);
    }
    read_sigpipe
};

/// Call it between fork and exec.
pub(super) fn pass_on_sigpipe() {
    if IGNORES_SIGPIPE.load(Ordering::Relaxed) {
        // SAFETY: this installs no handler.
        unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
    }
}

/// Ends this process by the signal. Only so does a shell take Ctrl-C as the end of its script, and
/// systemd SIGTERM as a clean stop.
pub(super) fn end_by(signal: i32) {
    // A core dump of this process would replace the command's. Linux ignores the limit if it hands
    // dumps to a program.
    let _ = setrlimit(
        Resource::Core,
        Rlimit {
            current: Some(0),
            maximum: Some(0),
        },
    );
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable);
    // SAFETY: this installs no handler.
    unsafe {
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
    }
}

/// What a shell reports for this status.
pub(super) fn code_of(status: ExitStatus) -> u8 {
    status
        .signal()
        .map(exit_code)
        .or_else(|| status.code()?.try_into().ok())
        .unwrap_or(u8::MAX)
}

/// What a shell reports for a process that this signal has ended.
pub(super) fn exit_code(signal: i32) -> u8 {
    (128 + signal).try_into().unwrap_or(u8::MAX)
}
