//! Lends the terminal to a command that asks for it. Until then, Ctrl-C reaches the whole pipeline or script that `distlock` is a part of.

use std::fs::File;

use rustix::process::{Pid, Signal, getpgrp};
use rustix::termios::{tcgetpgrp, tcsetpgrp};

use super::signals::ignore;

/// Has the terminal while it is lent.
#[derive(Default)]
pub(super) struct Terminal(Option<File>);

impl Terminal {
    /// Returns `false` unless this process is in the foreground.
    pub(super) fn give_to(&mut self, group: Pid) -> bool {
        let is_ours = |terminal: &File| tcgetpgrp(terminal).is_ok_and(|owner| owner == getpgrp() || owner == group);
        // In the background, this signal would stop us when we write a message or take the terminal back.
        ignore(Signal::TTOU);
        self.0 = File::open("/dev/tty").ok().filter(|terminal| is_ours(terminal) && tcsetpgrp(terminal, group).is_ok());
        self.is_lent()
    }

    pub(super) fn is_lent(&self) -> bool {
        self.0.is_some()
    }

    pub(super) fn take_back(&mut self) {
        if let Some(terminal) = self.0.take() {
            let _ = tcsetpgrp(terminal, getpgrp());
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.take_back();
    }
}
