//! The real binary. `tests/behavior/suite/command.rs` has the tests that run on every store.

#![cfg(target_os = "linux")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a panic says what broke"
)]

mod doctor;
mod input;
mod output;
mod run;
mod schedule;

use std::process::Stdio;

use harness::eventually::{eventually, soon};
use harness::server::Server;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

const BINARY: &str = env!("CARGO_BIN_EXE_distlock");

fn distlock(url: &str, line: &str) -> Command {
    // A shell's background job inherits an ignored SIGINT.
    let mut command = Command::new("env");
    command.args(["--default-signal", BINARY]);
    command.env("DISTLOCK_URL", url).env("DISTLOCK_TIMEOUT", "60s").args(line.split(' ')).kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

struct Ended {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

async fn output(command: &mut Command) -> Ended {
    ended(command.spawn().unwrap()).await
}

/// Also waits for all processes that share its output.
async fn ended(child: Child) -> Ended {
    let output = soon("the end of the command", child.wait_with_output()).await.unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    Ended { code: output.status.code(), stdout, stderr }
}

/// Starts a script under a lock, and returns when it has printed its first line.
async fn script(url: &str, options: &str, script: &str) -> (Child, String) {
    let mut child = distlock(url, &format!("run {options} -- sh -c")).arg(script).spawn().unwrap();
    let line = next_line(&mut child).await;
    (child, line)
}

async fn next_line(child: &mut Child) -> String {
    // A larger buffer would swallow the next line.
    let mut lines = BufReader::with_capacity(1, child.stdout.as_mut().unwrap()).lines();
    soon("a line", lines.next_line()).await.unwrap().expect("the command prints a line")
}
