//! Starts processes that a test can kill, and that never outlive the tests.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use harness::program::Program;
use harness::tied::tied;

/// A running instance of the service or of its payment provider. Dropping it kills the process, and
/// prints its log if the test has failed.
pub(crate) struct Process {
    pub(crate) url: String,
    child: Program,
    log: PathBuf,
}

impl Process {
    /// Starts the binary, and waits until it is listening. Tries again if it exits during startup,
    /// because a server can time out on a busy machine.
    pub(crate) async fn start(folder: &Path, arguments: Vec<String>) -> Process {
        for _ in 0..5 {
            let log = folder.join(format!("{}-{}.log", arguments[0], uuid::Uuid::new_v4()));
            let (child, line) = launch(&log, &arguments).await;
            let process = Process {
                url: line.replace("listening on ", ""),
                child,
                log,
            };
            if !line.is_empty() {
                assert!(
                    line.starts_with("listening on http://"),
                    "its first line is {line}"
                );
                return process;
            }
            eprintln!("{arguments:?} has ended: {}", process.log());
        }
        panic!("the service ends at its start, five times");
    }

    /// Starts a process that is expected to exit before it listens, and returns its log.
    pub(crate) async fn refuses(folder: &Path, arguments: Vec<String>) -> String {
        let log = folder.join(format!("{}.log", uuid::Uuid::new_v4()));
        let (child, line) = launch(&log, &arguments).await;
        child.kill();
        assert_eq!(line, "", "it listens");
        std::fs::read_to_string(log).unwrap()
    }

    /// Sends SIGKILL, so the process has no chance to clean up.
    pub(crate) fn kill(&self) {
        self.child.kill();
    }

    /// Sends SIGTERM, waits for the process to exit, and returns whether it succeeded.
    pub(crate) async fn terminate(&self) -> bool {
        self.child.terminate();
        self.child.ended().await.success()
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }
}

/// Starts the binary, and returns the process and its first line of output.
async fn launch(log: &Path, arguments: &[String]) -> (Program, String) {
    let mut command = tied(env!("CARGO_BIN_EXE_order-service"));
    // Ignore the developer's environment variables.
    command
        .env_clear()
        .env("RUST_LOG", "info,sqlx=warn,distlock=debug")
        .args(arguments);
    command
        .stdout(Stdio::piped())
        .stderr(File::create(log).unwrap());

    let child = Program::spawn(command).await;
    let line = child.first_line().await.unwrap_or_default();
    (child, line)
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!(
                "--- {}\n{}",
                self.log.display(),
                std::fs::read_to_string(&self.log).unwrap_or_default()
            );
        }
    }
}
