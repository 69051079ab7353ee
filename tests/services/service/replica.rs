//! A replica of the service, as a process.

use std::fs::{self, File};
use std::future::ready;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};

use harness::eventually::{eventually, soon};
use harness::tied::{end, spawn, tied};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// A running replica. It is killed when this is dropped.
pub(crate) struct Replica(Child);

impl Replica {
    /// Starts the binary in `folder`, with only these variables. It may not listen yet.
    pub(crate) async fn spawn(folder: &Path, variables: &[(&str, &str)]) -> Replica {
        let log = File::options()
            .create(true)
            .append(true)
            .open(log_path(folder));
        let log = log.unwrap();

        let mut command = tied(env!("CARGO_BIN_EXE_service"));
        command
            .current_dir(folder)
            .env_clear()
            .envs(variables.iter().copied())
            .env("NO_COLOR", "1")
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        Replica(spawn(command).await)
    }

    /// Sends SIGTERM.
    pub(crate) fn terminate(&self) {
        kill_process(Pid::from_child(&self.0), Signal::TERM).unwrap();
    }

    pub(crate) fn kill(&mut self) {
        end(&mut self.0);
    }

    pub(crate) async fn ended(&mut self) -> ExitStatus {
        let has_ended = || ready(self.0.try_wait().unwrap().is_some());
        eventually("the replica to end", has_ended).await;
        self.0.wait().unwrap()
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns the output of all replicas that have run in `folder`.
pub(crate) fn log(folder: &Path) -> String {
    fs::read_to_string(log_path(folder)).unwrap()
}

fn log_path(folder: &Path) -> PathBuf {
    folder.join("replicas.log")
}

/// A webhook that a replica has accepted, and whose body hasn't ended.
pub(crate) struct OpenRequest(TcpStream);

impl OpenRequest {
    pub(crate) async fn to(address: &str) -> OpenRequest {
        let head = "POST /webhook HTTP/1.1\r\nhost: shop\r\nconnection: close\r\n\
                    transfer-encoding: chunked\r\nexpect: 100-continue\r\n\r\n";
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(head.as_bytes()).await.unwrap();

        // The server sends this line when the handler begins to read the body.
        let mut line = [0; 25];
        soon("100 Continue", stream.read_exact(&mut line))
            .await
            .unwrap();
        assert_eq!(&line, b"HTTP/1.1 100 Continue\r\n\r\n");
        OpenRequest(stream)
    }

    /// Sends the body, and returns the whole response.
    pub(crate) async fn finish(mut self, body: &str) -> String {
        let chunks = format!("{:x}\r\n{body}\r\n0\r\n\r\n", body.len());
        self.0.write_all(chunks.as_bytes()).await.unwrap();

        let mut response = String::new();
        soon("the response", self.0.read_to_string(&mut response))
            .await
            .unwrap();
        response
    }
}
