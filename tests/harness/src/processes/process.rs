//! Client processes that a test can pause, resume and kill.
//!
//! Each child runs the current executable again, with an environment variable that names a [`role`]
//! (the function that the child should run). If the executable is a test binary, the child runs
//! only the [`ENTRY`] test, which does nothing unless a role is set. Other executables check for a
//! role before parsing their arguments. This lets us write a role as an ordinary function in the
//! tests, without a separate binary.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use crate::processes::tied;
use crate::waiting::eventually::SOON;

/// The test that serves as the entry point when a test binary runs as a child.
pub const ENTRY: &str = "roles::child_entry";
const ROLE: &str = "DISTLOCK_IT_ROLE";
const ARGUMENTS: &str = "DISTLOCK_IT_ARGUMENTS";
/// Separates a role's arguments. This character never appears in a key, path or URL.
const SEPARATOR: char = '\u{1f}';
/// The prefix that distinguishes events from libtest's output.
const EVENT: char = '@';

/// A client process. It is killed by process ID on drop, even if it is paused.
pub struct Child {
    role: String,
    process: Mutex<std::process::Child>,
    events: tokio::sync::Mutex<mpsc::UnboundedReceiver<String>>,
    output: Arc<Mutex<String>>,
}

/// A child's exit status and everything that it printed.
pub struct Ended {
    pub status: ExitStatus,
    pub output: String,
}

impl Child {
    /// Starts a child that runs a role from `roles.rs`.
    pub async fn spawn(role: &str, arguments: &[&str]) -> Self {
        Self::spawn_with(role, arguments, &[]).await
    }

    /// Like [`Self::spawn`], with additional environment variables.
    pub async fn spawn_with(role: &str, arguments: &[&str], environment: &[(&str, &str)]) -> Self {
        let mut command = tied::tied(std::env::current_exe().unwrap());
        command.args(["--exact", ENTRY, "--nocapture", "--test-threads=1"]);
        command
            .env(ROLE, role)
            .env(ARGUMENTS, arguments.join(&SEPARATOR.to_string()));
        command.envs(environment.iter().copied());
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut process = tied::spawn(command).await;
        let output = Arc::new(Mutex::new(String::new()));
        let (sender, events) = mpsc::unbounded_channel();
        collect(process.stdout.take().unwrap(), output.clone(), Some(sender));
        collect(process.stderr.take().unwrap(), output.clone(), None);
        Self {
            role: role.to_owned(),
            process: Mutex::new(process),
            events: events.into(),
            output,
        }
    }

    pub fn id(&self) -> u32 {
        self.process.lock().unwrap().id()
    }

    /// Waits until the child emits an event called `name`, and returns the rest of the event's
    /// line. Other events are skipped.
    pub async fn event(&self, name: &str) -> String {
        let what = format!("event `{name}` of child `{}`", self.role);
        let mut events = self.events.lock().await;
        loop {
            let event = tokio::time::timeout(SOON, events.recv()).await;
            let Some(event) =
                event.unwrap_or_else(|_| panic!("after {SOON:?}, still waiting for: {what}"))
            else {
                panic!(
                    "{what}: the child has ended; it printed:\n{}",
                    self.output()
                );
            };
            let (this, rest) = event.split_once(' ').unwrap_or((&event, ""));
            if this == name {
                return rest.to_owned();
            }
        }
    }

    /// Writes a line to the child's standard input.
    pub fn say(&self, line: &str) {
        let mut process = self.process.lock().unwrap();
        writeln!(process.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    /// Closes the child's standard input.
    pub fn end_input(&self) {
        drop(self.process.lock().unwrap().stdin.take());
    }

    /// Pauses the process with SIGSTOP, which simulates a suspended VM.
    pub fn stop(&self) {
        tied::stop(&self.process.lock().unwrap());
    }

    /// Resumes a paused process with SIGCONT.
    pub fn cont(&self) {
        tied::cont(&self.process.lock().unwrap());
    }

    /// Crashes the process with SIGKILL, and waits until it has exited.
    pub fn kill(&self) {
        tied::end(&mut self.process.lock().unwrap());
    }

    /// Waits for the process to exit on its own.
    pub async fn wait(&self) -> Ended {
        let begin = Instant::now();
        loop {
            // Lock the mutex in its own statement, so that it is released before we sleep.
            let ended = self.process.lock().unwrap().try_wait().unwrap();
            if let Some(status) = ended {
                return Ended {
                    status,
                    output: self.output(),
                };
            }
            assert!(
                begin.elapsed() < SOON,
                "child `{}` doesn't end; it printed:\n{}",
                self.role,
                self.output()
            );
            // Wait before polling again.
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Returns the child's stdout and stderr so far.
    pub fn output(&self) -> String {
        self.output.lock().unwrap().clone()
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("child `{}` printed:\n{}", self.role, self.output());
        }
    }
}

/// Reads a stream until EOF on a dedicated thread.
fn collect(
    stream: impl Read + Send + 'static,
    output: Arc<Mutex<String>>,
    events: Option<mpsc::UnboundedSender<String>>,
) {
    std::thread::spawn(move || {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            output.lock().unwrap().extend([line.as_str(), "\n"]);
            if let (Some(event), Some(events)) = (line.strip_prefix(EVENT), &events) {
                // Ignore a send error, because the receiver is dropped when the test ends.
                let _ = events.send(event.to_owned());
            }
        }
    });
}

/// Sends an event from a child to its test.
pub fn emit(name: &str, rest: impl std::fmt::Display) {
    // Write directly to stdout, which bypasses libtest's output capture and keeps the line in one
    // piece. The write shouldn't fail, because the parent test reads this pipe until EOF.
    let line = format!("{EVENT}{name} {rest}\n");
    let mut stdout = std::io::stdout().lock();
    stdout
        .write_all(line.as_bytes())
        .and_then(|()| stdout.flush())
        .unwrap();
}

/// Returns this process's role and arguments, or `None` if it isn't a [`Child`].
pub fn role() -> Option<(String, Vec<String>)> {
    let role = std::env::var(ROLE).ok()?;
    let arguments = std::env::var(ARGUMENTS).unwrap();
    Some((
        role,
        arguments.split(SEPARATOR).map(str::to_owned).collect(),
    ))
}
