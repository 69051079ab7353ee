//! Implements a round-robin load balancer for the service's instances (replicas). It sends one
//! request per connection.
//!
//! The balancer only tries the next replica if the previous one hasn't read the request. It
//! therefore never hides the failure of a request that was accepted.

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

const BAD_GATEWAY: &str =
    "HTTP/1.1 502 Bad Gateway\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";

#[derive(Default)]
pub(crate) struct Balancer {
    pub(crate) url: String,
    replicas: [String; 2],
    turn: AtomicUsize,
    prefers_first: AtomicBool,
    /// The path and the status of each request so far.
    access_log: Mutex<Vec<(String, u16)>>,
}

impl Balancer {
    /// Starts the balancer, which runs until the test's runtime shuts down.
    pub(crate) async fn start(replicas: [String; 2]) -> Arc<Balancer> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let balancer = Arc::new(Balancer {
            url: format!("http://{}", listener.local_addr().unwrap()),
            replicas,
            ..Balancer::default()
        });

        let shared = balancer.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(shared.clone().serve(client));
            }
        });
        balancer
    }

    /// Sends all later requests to the first replica, as long as it is listening.
    pub(crate) fn prefer_first(&self) {
        self.prefers_first.store(true, Relaxed);
    }

    /// Returns the statuses of all responses for a path, in order.
    pub(crate) fn statuses(&self, path: &str) -> Vec<u16> {
        let log = self.access_log.lock().unwrap();
        let entries = log.iter().filter(|(logged, _)| logged == path);
        entries.map(|(_, status)| *status).collect()
    }

    async fn serve(self: Arc<Self>, mut client: TcpStream) -> io::Result<()> {
        let request = read_request(&mut client).await?;
        let response = self.forward(&request).await;

        let path = request.split(' ').nth(1).unwrap().to_owned();
        let status = response.split(' ').nth(1).unwrap().parse().unwrap();
        self.access_log.lock().unwrap().push((path, status));
        client.write_all(response.as_bytes()).await
    }

    async fn forward(&self, request: &str) -> String {
        let first = if self.prefers_first.load(Relaxed) {
            0
        } else {
            self.turn.fetch_add(1, Relaxed)
        };

        // Make three attempts, because in a rolling restart the first replica may be back by the
        // time the second one refuses the connection.
        for replica in self.replicas.iter().cycle().skip(first % 2).take(3) {
            match exchange(replica, request).await {
                Ok(response) if response.is_empty() => break,
                Ok(response) => return response,
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {}
                Err(error) => println!("{replica} hasn't read a request: {error}"),
            }
        }
        BAD_GATEWAY.to_owned()
    }
}

/// Reads a request, and adds `connection: close` to it.
async fn read_request(client: &mut TcpStream) -> io::Result<String> {
    let mut client = BufReader::new(client);
    let mut request = String::new();
    while !request.ends_with("\r\n\r\n") {
        if client.read_line(&mut request).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }

    let head = request.to_lowercase();
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let length = length.map_or(0, |length| length.parse().unwrap());
    client.take(length).read_to_string(&mut request).await?;
    Ok(request.replacen("\r\n", "\r\nconnection: close\r\n", 1))
}

/// Returns a replica's response, which is empty if the replica read the request and then closed the
/// connection.
///
/// An error means that the replica hasn't read the request, because the kernel resets a connection
/// that is closed with unread data. That happens to connections in a listener's backlog when the
/// listener closes.
async fn exchange(replica: &str, request: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(replica).await?;
    stream.write_all(request.as_bytes()).await?;

    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    if response.is_empty() {
        // Wait briefly for a possible connection reset. The server shuts a socket down before
        // closing it, so a reset can arrive after the end of the stream.
        sleep(Duration::from_millis(250)).await;
        if let Some(reset) = stream.take_error()? {
            return Err(reset);
        }
    }
    Ok(response)
}
