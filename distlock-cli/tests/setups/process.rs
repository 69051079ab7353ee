//! Runs the command as a child process, and reports how it exited.

use std::process::Stdio;

use harness::eventually::SOON;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// The shell commands that replace the `JOB` and `HOLD` placeholders. Both print `RAN` on startup.
pub(crate) const JOB: &str = "sh -c 'echo RAN; exit ${1:-0}' job";
pub(crate) const HOLD: &str = "sh -c 'echo RAN; exec cat'";
const RAN: &str = "RAN\n";

pub(crate) struct Running {
    /// The command line, before its placeholders are expanded.
    pub(crate) line: String,
    child: Child,
    stdout: Vec<u8>,
}

pub(crate) struct Ended {
    /// The exit code, or `None` if the command hung or was terminated by a signal.
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Running {
    pub(crate) fn spawn(line: &str, command: &mut Command) -> Running {
        command
            .process_group(0)
            .kill_on_drop(true)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        Running {
            line: line.to_owned(),
            child: command.spawn().unwrap(),
            stdout: Vec::new(),
        }
    }

    /// Waits until the wrapped program starts or `distlock` exits. A timeout is ignored here,
    /// because it will show up in the recorded outcome.
    pub(crate) async fn until_program_runs(&mut self) {
        let stdout = self.child.stdout.as_mut().unwrap();
        let _ = timeout(SOON, stdout.read_buf(&mut self.stdout)).await;
    }

    pub(crate) fn terminate(&self) {
        let id = Pid::from_raw(self.child.id().unwrap().cast_signed());
        kill_process(id.unwrap(), Signal::TERM).unwrap();
    }

    /// Closes the command's stdin and waits for it to exit.
    pub(crate) async fn end(mut self) -> Ended {
        drop(self.child.stdin.take());
        let (code, stderr) = match timeout(SOON, self.child.wait_with_output()).await {
            Ok(output) => {
                let output = output.unwrap();
                self.stdout.extend(output.stdout);
                (output.status.code(), output.stderr)
            }
            Err(_) => (None, b"it hangs".to_vec()),
        };
        Ended {
            code,
            stdout: String::from_utf8_lossy(&self.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&stderr).into_owned(),
        }
    }
}

impl Ended {
    pub(crate) fn runs(&self) -> usize {
        self.stdout.matches(RAN).count()
    }

    pub(crate) fn exit(&self) -> String {
        let exit = self.code.map(|code| format!("exit {code}"));
        exit.unwrap_or_else(|| "no exit code".to_owned())
    }
}
