//! Tests `IdempotencyLayer` by sending requests to axum processes over TCP.

mod at_most_once;
mod choice;
mod deposits;
mod errors;
mod fingerprints;
mod format;
#[cfg(feature = "grpc")]
pub(crate) mod hang_ups;
#[path = "../../src/http/key.rs"]
mod key;
#[cfg(feature = "postgres")]
mod orders;
mod protocols;
mod retries;
pub(crate) mod service;
#[cfg(feature = "postgres")]
pub(crate) mod sqlx;
mod stream_limits;
mod streams;
mod table;

use harness::process::Child;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

struct Process {
    child: Child,
    address: String,
}

#[derive(Debug, PartialEq)]
struct Reply {
    status: u16,
    /// The headers, formatted as `name: value`, with non-ASCII bytes escaped.
    headers: Vec<String>,
    body: String,
}

impl Process {
    async fn start(role: &str, url: &str) -> Process {
        let child = Child::spawn(role, &[url]).await;
        Process {
            address: child.event("listening").await,
            child,
        }
    }

    /// Sends a request as customer 1, with an idempotency key. `line` is the HTTP method and path,
    /// such as `POST /pay`.
    async fn send(&self, line: &str, key: &str, body: &str) -> Reply {
        self.send_with(
            line,
            &[&format!("Idempotency-Key: {key}"), "Customer: 1"],
            body,
        )
        .await
    }

    async fn send_with(&self, line: &str, headers: &[&str], body: &str) -> Reply {
        let length = format!("Content-Length: {}", body.len());
        self.send_raw(line, &[headers, &[&length]].concat(), body)
            .await
    }

    /// Sends a request without adding a `Content-Length` header. The status of the reply is 0 if
    /// the server process was killed.
    async fn send_raw(&self, line: &str, headers: &[&str], body: &str) -> Reply {
        let head = [
            &[
                &format!("{line} HTTP/1.1"),
                "Host: shop",
                "Connection: close",
            ],
            headers,
        ]
        .concat()
        .join("\r\n");
        let (mut socket, mut bytes) =
            (TcpStream::connect(&self.address).await.unwrap(), Vec::new());
        socket
            .write_all(format!("{head}\r\n\r\n{body}").as_bytes())
            .await
            .unwrap();
        let _ = socket.read_to_end(&mut bytes).await;
        let end = bytes
            .windows(4)
            .position(|four| four == b"\r\n\r\n")
            .unwrap_or(0);
        let mut lines = bytes[..end]
            .split(|byte| *byte == b'\n')
            .map(|line| line.trim_ascii().escape_ascii().to_string());
        let status = lines
            .next()
            .and_then(|line| line.split(' ').nth(1)?.parse().ok())
            .unwrap_or(0);
        Reply {
            status,
            headers: lines.collect(),
            body: String::from_utf8_lossy(bytes.get(end + 4..).unwrap_or_default()).into(),
        }
    }

    async fn get(&self, path: &str) -> String {
        self.send_with(&format!("GET {path}"), &[], "").await.body
    }
}

impl Reply {
    fn has(&self, header: &str) -> bool {
        self.headers.iter().any(|line| line.starts_with(header))
    }

    #[track_caller]
    fn assert_is(&self, status: u16, kind: &str) {
        let problem: serde_json::Value = serde_json::from_str(&self.body).unwrap_or_default();
        assert!(
            self.status == status && problem["status"] == status,
            "{self:?}"
        );
        assert_eq!(problem["type"], format!("urn:distlock:{kind}"));
        assert!(
            self.has("content-type: application/problem+json"),
            "{self:?}"
        );
    }

    /// Returns the parts of this response that must be identical in the original and in a replay.
    fn saved(&self) -> Reply {
        let is_saved = |line: &&String| {
            !["date", "set-cookie", "idempotent-replayed"]
                .iter()
                .any(|name| line.starts_with(name))
        };
        let mut headers: Vec<_> = self.headers.iter().filter(is_saved).cloned().collect();
        // Order only matters among headers with the same name.
        headers.sort_by_key(|line| line.split(':').next().map(str::to_owned));
        Reply {
            status: self.status,
            headers,
            body: self.body.clone(),
        }
    }

    #[track_caller]
    fn assert_replays(&self, first: &Reply) {
        assert!(
            self.has("idempotent-replayed: true") && !self.has("set-cookie"),
            "{self:?}"
        );
        assert_eq!(self.saved(), first.saved());
    }
}
