//! Runs one instance (replica) of the service as a child process.

use std::process::Stdio;

use harness::program::Program;
use harness::server::Server;
use harness::tied::tied;
use reqwest::{Client, StatusCode};

/// A running replica, which is killed on drop.
pub(crate) struct Replica {
    pub(crate) url: String,
    process: Program,
}

impl Replica {
    /// Starts the `before` or `after` version, and waits until it accepts requests. `query` is
    /// appended to distlock's URL.
    pub(crate) async fn start(version: &str, redis: &Server, query: &str) -> Replica {
        let mut command = tied(env!("CARGO_BIN_EXE_existing-service"));
        command
            .arg(version)
            .env("REDIS_URL", redis.url())
            .env("DISTLOCK_URL", format!("{}{query}", redis.url()))
            .env("DISTLOCK_TIMEOUT", "60")
            .stdout(Stdio::piped())
            .stderr(Stdio::null());

        let process = Program::spawn(command).await;
        let url = process.first_line().await.unwrap();
        assert_eq!(post(&url, "/").await.0, StatusCode::NOT_FOUND);
        Replica { url, process }
    }

    /// Sends SIGTERM.
    pub(crate) fn terminate(&self) {
        self.process.terminate();
    }

    /// Waits for the process to exit, and asserts that it succeeded.
    pub(crate) async fn ended(self) {
        assert!(self.process.ended().await.success());
    }
}

/// Sends a request over a new connection, and returns the status and the body.
pub(crate) async fn post(url: &str, path: &str) -> (StatusCode, String) {
    let client = Client::builder().no_proxy().build().unwrap();
    let response = client.post(format!("{url}{path}")).send().await.unwrap();
    (response.status(), response.text().await.unwrap())
}
