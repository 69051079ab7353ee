//! Controls a running program, such as an example service.

use std::future::ready;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, ExitStatus};
use std::sync::Mutex;

use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::oneshot;

use crate::processes::tied;
use crate::waiting::eventually::{SOON, within};

/// A child process, which is killed on drop.
pub struct Program(Mutex<Child>);

impl Program {
    pub async fn spawn(command: Command) -> Program {
        Program(Mutex::new(tied::spawn(command).await))
    }

    /// Returns the first line of the standard output, which must be piped, and discards the rest.
    /// Returns `None` if the program exits without any output.
    pub async fn first_line(&self) -> Option<String> {
        let output = self.0.lock().unwrap().stdout.take().unwrap();
        let (sender, first) = oneshot::channel();

        std::thread::spawn(move || {
            let mut lines = BufReader::new(output).lines().map_while(Result::ok);
            // Ignore a send error, because the caller may have stopped waiting.
            let _ = sender.send(lines.next());
            lines.for_each(drop);
        });
        first.await.unwrap()
    }

    /// Sends SIGSTOP.
    pub fn freeze(&self) {
        self.send(Signal::STOP);
    }

    /// Sends SIGCONT.
    pub fn thaw(&self) {
        self.send(Signal::CONT);
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) {
        self.send(Signal::TERM);
    }

    fn send(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0.lock().unwrap()), signal).unwrap();
    }

    /// Sends SIGKILL, and waits until the process is gone.
    pub fn kill(&self) {
        tied::end(&mut self.0.lock().unwrap());
    }

    /// Waits until the program has exited.
    pub async fn ended(&self) -> ExitStatus {
        let status = || self.0.lock().unwrap().try_wait().unwrap();
        within(2 * SOON, "the program to exit", || {
            ready(status().is_some())
        })
        .await;
        status().unwrap()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.kill();
    }
}
