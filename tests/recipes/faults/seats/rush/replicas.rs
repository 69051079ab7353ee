//! Implements a child process that serves `hold`, `confirm` and `redeem` requests on a Unix socket,
//! and the client that the test uses to call it.
//!
//! Each connection carries one request and its response, both as space-separated words.

use std::cell::RefCell;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use harness::eventually::soon;
use harness::process::{Child, emit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

use crate::replica::{Replica, locks, pool};
use crate::seats::{SeatError, confirm, is_busy, is_sold, is_spent, new_ticket, sell};

pub(crate) const ROLE: &str = "box office";

pub(super) struct Process {
    /// The URLs of the store and the database.
    urls: [String; 2],
    socket: PathBuf,
    child: RefCell<Option<Child>>,
}

pub(super) enum Response {
    /// The request succeeded. For `hold`, the string is the ticket.
    Done(String),
    /// The seat is already held or sold, or the ticket is no longer valid.
    Rejected,
    /// The replica or the store is down, so the outcome is unknown.
    Failed,
}

impl Process {
    pub(super) async fn start(urls: [String; 2], socket: PathBuf) -> Process {
        let process = Process {
            urls,
            socket,
            child: RefCell::default(),
        };
        process.restart().await;
        process
    }

    /// Kills the process with SIGKILL, and starts a new one.
    pub(super) async fn restart(&self) {
        self.child.take();

        let [store, database] = &self.urls;
        let child = Child::spawn(ROLE, &[store, database, self.socket.to_str().unwrap()]).await;
        child.event("listening").await;
        self.child.replace(Some(child));
    }

    pub(super) async fn send(&self, request: &str) -> Response {
        let response = soon(request, self.exchange(request)).await;
        match response.unwrap_or_default().split_once(' ') {
            Some(("done", ticket)) => Response::Done(ticket.to_owned()),
            Some(("rejected", _)) => Response::Rejected,
            _ => {
                // Back off before the caller retries, as a real client would.
                tokio::time::sleep(Duration::from_millis(100)).await;
                Response::Failed
            }
        }
    }

    async fn exchange(&self, request: &str) -> io::Result<String> {
        let mut stream = UnixStream::connect(&self.socket).await?;
        stream.write_all(request.as_bytes()).await?;
        stream.shutdown().await?;

        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok(response)
    }
}

/// Runs in the child process, until the test kills it.
pub(crate) async fn serve(store: &str, database: &str, socket: &str) {
    let _replica = Replica::connect(store, database, "replica").await;

    // A killed replica leaves its socket file behind.
    let _ = std::fs::remove_file(socket);
    let listener = UnixListener::bind(socket).unwrap();
    emit("listening", "");

    while let Ok((stream, _)) = listener.accept().await {
        tokio::spawn(respond(stream));
    }
}

async fn respond(mut stream: UnixStream) -> io::Result<()> {
    let mut request = String::new();
    stream.read_to_string(&mut request).await?;

    let response = match handle(&request).await {
        Ok(ticket) => format!("done {ticket}"),
        Err(error) if is_busy(&error) || is_sold(&error) || is_spent(&error) => {
            format!("rejected {error}")
        }
        Err(error) => {
            eprintln!("{error:#}");
            "failed".to_owned()
        }
    };
    stream.write_all(response.as_bytes()).await
}

async fn handle(request: &str) -> Result<String, SeatError> {
    let words: Vec<_> = request.split(' ').collect();
    match words[..] {
        ["hold", seat] => Ok(new_ticket(locks(), pool(), seat.into()).await?.to_string()),
        ["confirm", seat, buyer, ticket] => {
            confirm(&locks(), &pool(), seat, buyer.parse().unwrap(), ticket).await?;
            Ok(String::new())
        }
        ["redeem", seat, buyer, ticket] => {
            let (database, request) = (pool(), locks().lock(format!("seat:{seat}")));
            let sale = async { Ok(sell(&database, seat, buyer.parse().unwrap()).await?) };
            let sold: Result<(), SeatError> = request.resume(ticket).run(sale).await;
            sold?;
            Err(SeatError::Sold)
        }
        _ => panic!("unknown request `{request}`"),
    }
}
