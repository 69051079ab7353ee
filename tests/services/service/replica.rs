//! Runs one instance (replica) of the service as a child process.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use harness::eventually::soon;
use harness::program::Program;
use harness::tied::tied;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Starts the binary in `folder`, with only these environment variables. The process may not be
/// listening yet when this function returns.
pub(crate) async fn spawn(folder: &Path, variables: &[(&str, &str)]) -> Program {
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
    Program::spawn(command).await
}

/// Returns the output of all replicas that have run in `folder`.
pub(crate) fn log(folder: &Path) -> String {
    fs::read_to_string(log_path(folder)).unwrap()
}

fn log_path(folder: &Path) -> PathBuf {
    folder.join("replicas.log")
}

/// A webhook request that a replica has accepted, but whose body is still incomplete.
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
