//! Handles HUP, INT, QUIT and TERM until `run` or `schedule` starts listening for signals.
//!
//! The other subcommands never listen for signals, so they keep this handler.
//!
//! By default, these signals terminate the process, which is usually what we want. There are two
//! exceptions: the kernel discards a signal sent to PID 1 unless that process has a handler, and
//! `schedule` promises to exit with 0.
//!
//! The handler exits directly instead of notifying Tokio, so that it works even while the main
//! thread is blocked, for example while reading a certificate from a pipe.

use std::ffi::c_int;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use super::signals::{ENDING, Signals, is_ignored};

static EXITS_WITH_SUCCESS: AtomicBool = AtomicBool::new(false);

/// Disables our handler when set. We can't uninstall the handler, because Tokio's handler calls
/// whichever one was installed before it.
static IS_LISTENING: AtomicBool = AtomicBool::new(false);

/// If this process is PID 1, as in a container, installs a handler that exits with 128 plus the
/// signal's number.
pub(crate) fn exit_on_signal_as_pid_1() {
    if std::process::id() == 1 {
        install();
    }
}

/// Makes this process exit with 0 when a signal arrives.
pub(super) fn succeed_on_signal() {
    EXITS_WITH_SUCCESS.store(true, Ordering::SeqCst);
    install();
}

/// Hands the signals over to the returned stream. Call this before acquiring a lock.
pub(super) fn listen() -> io::Result<Signals> {
    // Start listening before disabling the startup handler, so that no signal is lost in between.
    let signals = Signals::listen()?;
    IS_LISTENING.store(true, Ordering::SeqCst);
    Ok(signals)
}

/// Installs the handler. An ignored signal, as under `nohup`, stays ignored.
fn install() {
    let handler = handle as *const () as libc::sighandler_t;
    for signal in ENDING {
        if !is_ignored(signal) {
            // SAFETY: the handler only reads atomics and calls `_exit`, which is async-signal-safe.
            unsafe { libc::signal(signal.as_raw(), handler) };
        }
    }
}

extern "C" fn handle(signal: c_int) {
    if IS_LISTENING.load(Ordering::SeqCst) {
        return;
    }

    let code = if EXITS_WITH_SUCCESS.load(Ordering::SeqCst) {
        0
    } else {
        128 + signal
    };
    // SAFETY: `_exit` runs no destructors or exit handlers, so it may be called at any point.
    unsafe { libc::_exit(code) }
}
