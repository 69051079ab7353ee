//! A replica of the service, as a process.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use harness::eventually::eventually;
use harness::server::Server;
use harness::tied::{end, spawn, tied};
use reqwest::{Client, StatusCode};
use rustix::process::{Pid, Signal, kill_process};

/// A running replica. It is killed when this is dropped.
pub(crate) struct Replica {
    pub(crate) url: String,
    process: Child,
}

impl Replica {
    /// Starts the version `before` or `after`, and waits until it serves. `query` goes into the URL
    /// of distlock.
    pub(crate) async fn start(version: &str, redis: &Server, query: &str) -> Replica {
        let mut command = tied(env!("CARGO_BIN_EXE_existing-service"));
        command
            .arg(version)
            .env("REDIS_URL", redis.url())
            .env("DISTLOCK_URL", format!("{}{query}", redis.url()))
            .env("DISTLOCK_TIMEOUT", "60")
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut process = spawn(command).await;
        let output = BufReader::new(process.stdout.take().unwrap());
        let first_line = tokio::task::spawn_blocking(|| output.lines().next());
        let url = first_line.await.unwrap().unwrap().unwrap();
        assert_eq!(post(&url, "/").await.0, StatusCode::NOT_FOUND);
        Replica { url, process }
    }

    /// Sends SIGTERM.
    pub(crate) fn terminate(&self) {
        kill_process(Pid::from_child(&self.process), Signal::TERM).unwrap();
    }

    /// Waits until the process has ended without an error.
    pub(crate) async fn ended(mut self) {
        let has_ended = || std::future::ready(self.process.try_wait().unwrap().is_some());
        eventually("the replica to end", has_ended).await;
        assert!(self.process.wait().unwrap().success());
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        end(&mut self.process);
    }
}

/// Sends a request over a new connection, and returns the status and the body.
pub(crate) async fn post(url: &str, path: &str) -> (StatusCode, String) {
    let client = Client::builder().no_proxy().build().unwrap();
    let response = client.post(format!("{url}{path}")).send().await.unwrap();
    (response.status(), response.text().await.unwrap())
}
