//! A server process that writes to a log file, and that a test can pause, kill and restart.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::processes::tied;

/// The startup timeout. It is long, because several JVMs may start at once on a busy machine.
const START: Duration = Duration::from_secs(110);

pub struct Daemon {
    program: PathBuf,
    arguments: Vec<String>,
    log: PathBuf,
    process: Mutex<Option<Child>>,
}

impl Daemon {
    pub async fn start(
        program: impl Into<PathBuf>,
        arguments: Vec<String>,
        log: PathBuf,
    ) -> Daemon {
        let daemon = Daemon {
            program: program.into(),
            arguments,
            log,
            process: Mutex::default(),
        };
        daemon.relaunch().await;
        daemon
    }

    /// Kills the process if it is running, and restarts it with its data intact. Doesn't wait for
    /// it to be ready.
    pub async fn relaunch(&self) {
        self.kill();
        let log = File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .unwrap();
        let mut command = tied::tied(&self.program);
        command
            .args(&self.arguments)
            // Make Go's garbage collector run less often. Otherwise, etcd and the Kubernetes API
            // server spend much of their startup time collecting garbage.
            .env("GOGC", "400")
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        let process = tied::spawn(command).await;
        *self.process.lock().unwrap() = Some(process);
    }

    pub fn kill(&self) {
        self.process
            .lock()
            .unwrap()
            .take()
            .iter_mut()
            .for_each(tied::end);
    }

    pub fn freeze(&self) {
        self.process.lock().unwrap().iter().for_each(tied::stop);
    }

    pub fn thaw(&self) {
        self.process.lock().unwrap().iter().for_each(tied::cont);
    }

    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap()).into_owned()
    }

    /// Polls until `is_ready` returns `true`. If the process exits or takes too long, panics with a
    /// message that includes its log.
    pub async fn until<F: Future<Output = bool>>(&self, mut is_ready: impl FnMut() -> F) {
        let begin = Instant::now();
        while !is_ready().await {
            let runs = self
                .process
                .lock()
                .unwrap()
                .as_mut()
                .is_some_and(|process| process.try_wait().unwrap().is_none());
            assert!(
                runs && begin.elapsed() < START,
                "{} isn't ready:\n{}",
                self.program.display(),
                self.log()
            );
            // Wait before polling again.
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Splits a command line at whitespace. Quoting isn't supported.
pub fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}
