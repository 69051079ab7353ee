//! Processes that can be killed, and don't outlive the tests.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;

use harness::tied::{end, spawn, tied};

use super::eventually;

/// The service or its provider; killed on drop, when its log is shown if the test has failed.
pub(crate) struct Process {
    pub(crate) url: String,
    child: Mutex<Child>,
    log: PathBuf,
}

impl Process {
    /// Starts the built binary, and waits until it listens. One that ends at its start, since a
    /// server took too long to answer on a busy machine, is started again.
    pub(crate) async fn start(folder: &Path, arguments: Vec<String>) -> Process {
        for _ in 0..5 {
            let log = folder.join(format!("{}-{}.log", arguments[0], uuid::Uuid::new_v4()));
            let (child, line) = launch(&log, &arguments).await;
            let process = Process {
                url: line.replace("listening on ", ""),
                child: Mutex::new(child),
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

    /// Starts one that ends before it listens, and returns what it said.
    pub(crate) async fn refuses(folder: &Path, arguments: Vec<String>) -> String {
        let log = folder.join(format!("{}.log", uuid::Uuid::new_v4()));
        let (mut child, line) = launch(&log, &arguments).await;
        end(&mut child);
        assert_eq!(line, "", "it listens");
        std::fs::read_to_string(log).unwrap()
    }

    /// SIGKILL: it has no time for anything.
    pub(crate) fn kill(&self) {
        end(&mut self.child.lock().unwrap());
    }

    /// SIGTERM, and waits until it has ended. Says whether it ended well.
    pub(crate) async fn terminate(&self) -> bool {
        let id = self.child.lock().unwrap().id().to_string();
        assert!(
            Command::new("kill")
                .args(["-TERM", &id])
                .status()
                .unwrap()
                .success()
        );
        eventually("it ends", async || {
            self.child.lock().unwrap().try_wait().unwrap()
        })
        .await
        .success()
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }
}

/// Starts it, and returns with its first line.
async fn launch(log: &Path, arguments: &[String]) -> (Child, String) {
    let mut command = tied(env!("CARGO_BIN_EXE_order-service"));
    // Nothing of what the developer has set counts.
    command
        .env_clear()
        .env("RUST_LOG", "info,sqlx=warn,distlock=debug")
        .args(arguments);
    command
        .stdout(Stdio::piped())
        .stderr(File::create(log).unwrap());
    let mut child = spawn(command).await;
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let line = tokio::task::spawn_blocking(move || lines.next())
        .await
        .unwrap();
    (child, line.transpose().unwrap().unwrap_or_default())
}

impl Drop for Process {
    fn drop(&mut self) {
        end(self.child.get_mut().unwrap());
        if std::thread::panicking() {
            eprintln!(
                "--- {}\n{}",
                self.log.display(),
                std::fs::read_to_string(&self.log).unwrap_or_default()
            );
        }
    }
}
