//! Records a server's commands in order, with `MONITOR`.

use std::sync::{Arc, Mutex};

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

use crate::runtime::{on_runtime, runtime};
use crate::servers::redis::server::Server;
use crate::waiting::eventually::eventually;

/// Collects `MONITOR` output until it is dropped. Commands run by a script appear on separate
/// lines, marked with ` lua] `.
pub struct Monitor<'a> {
    server: &'a Server,
    lines: Arc<Mutex<Vec<String>>>,
    reader: JoinHandle<()>,
}

impl Server {
    /// Starts recording the server's commands. The server must not have a password.
    pub async fn monitor(&self) -> Monitor<'_> {
        let lines = Arc::new(Mutex::new(Vec::new()));
        let reader = runtime().spawn(collect(
            on_runtime(open(self.address())).await,
            lines.clone(),
        ));
        Monitor {
            server: self,
            lines,
            reader,
        }
    }
}

/// Opens a connection, and sends `MONITOR`.
async fn open(address: String) -> BufReader<TcpStream> {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(b"MONITOR\r\n").await.unwrap();
    let mut stream = BufReader::new(stream);
    let mut answer = String::new();
    stream.read_line(&mut answer).await.unwrap();
    assert_eq!(answer, "+OK\r\n");
    stream
}

async fn collect(stream: BufReader<TcpStream>, sink: Arc<Mutex<Vec<String>>>) {
    let mut lines = stream.lines();
    while let Ok(Some(line)) = lines.next_line().await {
        sink.lock().unwrap().push(line);
    }
}

impl Monitor<'_> {
    /// Returns the lines recorded so far that contain all of `texts`, ignoring case.
    ///
    /// To make sure that no earlier command is missed, this first sends an `ECHO` with a unique
    /// string, and waits for that string to appear in the output.
    pub async fn lines_with(&self, texts: &[&str]) -> Vec<String> {
        let mark = uuid::Uuid::new_v4().to_string();
        self.server
            .query::<String>(redis::cmd("ECHO").arg(&mark))
            .await
            .unwrap();
        eventually("MONITOR to catch up", || async {
            self.lines
                .lock()
                .unwrap()
                .iter()
                .any(|line| line.contains(&mark))
        })
        .await;
        let wanted: Vec<String> = texts.iter().map(|text| text.to_lowercase()).collect();
        let matches = |line: &String| wanted.iter().all(|text| line.to_lowercase().contains(text));
        self.lines
            .lock()
            .unwrap()
            .iter()
            .filter(|line| matches(line))
            .cloned()
            .collect()
    }

    /// Counts the lines recorded so far that contain all of these strings.
    pub async fn count(&self, texts: &[&str]) -> usize {
        self.lines_with(texts).await.len()
    }
}

impl Drop for Monitor<'_> {
    fn drop(&mut self) {
        self.reader.abort();
    }
}
