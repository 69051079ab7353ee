//! Forwards one of an interceptor's connections, and applies a fault to the chosen request.

use std::io::Result;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::net::sockopt::set_socket_linger;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::protocol::{Decoder, spare_backends};
use super::{Fault, Shared};

/// How long to wait for the reply to a delivered request. Some data has no reply, for example the
/// last message of a TLS handshake.
const MAX_SILENCE: Duration = Duration::from_secs(2);

pub(super) struct Connection {
    /// `None` once the client's side has been closed or reset.
    client: Option<TcpStream>,
    server: TcpStream,
    /// The server's position in the URL.
    index: usize,
    decoder: Decoder,
    shared: Arc<Shared>,
}

impl Connection {
    pub(super) async fn serve(client: TcpStream, index: usize, shared: Arc<Shared>) -> Result<()> {
        let server = TcpStream::connect(("127.0.0.1", shared.ports[index].0)).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;

        let mut connection = Connection {
            client: Some(client),
            server,
            index,
            decoder: Decoder::new(shared.protocol),
            shared,
        };
        connection.forward().await
    }

    async fn forward(&mut self) -> Result<()> {
        let mut is_overtaking = false;
        while self.client.is_some() {
            tokio::select! {
                data = read(self.client.as_mut()) => {
                    if data.is_empty() {
                        break;
                    }

                    let names = self.decoder.requests(&data);
                    is_overtaking |= !names.is_empty() && self.shared.may_overtake(self.index);
                    match self.inspect(&names, &data) {
                        None => self.server.write_all(&spare_backends(data)).await?,
                        Some(fault) => self.inject(fault, &data).await?,
                    }
                }
                data = read(Some(&mut self.server)) => {
                    if data.is_empty() {
                        break;
                    }

                    if is_overtaking && self.decoder.ends_reply(&data) {
                        self.shared.history.send_modify(|history| history.is_followed = true);
                    }
                    self.reply(&data).await;
                }
            }
        }
        Ok(())
    }

    /// Records the requests that end in `data`, and returns the first fault that applies to them.
    fn inspect(&self, names: &[String], data: &[u8]) -> Option<Fault> {
        let mut fault = None;
        for name in names {
            fault = fault.or(self.shared.inspect(self.index, name, data));
        }
        fault
    }

    async fn inject(&mut self, fault: Fault, request: &[u8]) -> Result<()> {
        if matches!(fault, Fault::Reject | Fault::HoldAndReset) {
            reset(self.client.take());
        }

        let mut behind = Vec::new();
        match fault {
            Fault::Reject => return Ok(()),
            Fault::Hold | Fault::HoldAndReset => {
                // Deliver the request before the data behind it. Otherwise, the server could see
                // that the client has cancelled the request, and never run it.
                behind = self.hold().await;
                self.deliver(request).await;
            }
            Fault::LoseReply => {
                let client = self.client.take();
                self.deliver(request).await;
                reset(client);
            }
        }
        self.shared
            .history
            .send_modify(|history| history.delivered_at = Some(Instant::now()));

        // Without a client, this connection is about to close, so give the server time to handle
        // the remaining requests.
        if self.client.is_none() && !behind.is_empty() {
            self.deliver(&behind).await;
            return Ok(());
        }
        self.server.write_all(&behind).await
    }

    /// Waits for the test to end the fault, and returns the data that the client has sent in the
    /// meantime. Replies to earlier requests still reach the client.
    async fn hold(&mut self) -> Vec<u8> {
        let (shared, mut behind) = (self.shared.clone(), Vec::new());
        let mut is_server_open = true;
        loop {
            tokio::select! {
                () = shared.until(|history| history.may_deliver) => return behind,
                data = read(self.client.as_mut()) => {
                    if data.is_empty() {
                        self.client = None;
                    }
                    if !self.decoder.requests(&data).is_empty() {
                        shared.history.send_modify(|history| history.is_followed = true);
                    }
                    behind.extend(data);
                }
                data = read(Some(&mut self.server)), if is_server_open => {
                    is_server_open = !data.is_empty();
                    self.reply(&data).await;
                }
            }
        }
    }

    /// Sends a request, and waits until the server has replied or closed the connection.
    async fn deliver(&mut self, request: &[u8]) {
        if self.server.write_all(request).await.is_err() {
            return;
        }

        while let Ok(data) = timeout(MAX_SILENCE, read(Some(&mut self.server))).await {
            self.reply(&data).await;
            if data.is_empty() || self.decoder.ends_reply(&data) {
                break;
            }
        }
    }

    async fn reply(&mut self, data: &[u8]) {
        if let Some(client) = &mut self.client
            && client.write_all(&self.shared.redirect(data)).await.is_err()
        {
            self.client = None;
        }
    }
}

fn reset(stream: Option<TcpStream>) {
    if let Some(stream) = stream {
        // This fails only if the client has already reset the connection.
        let _ = set_socket_linger(&stream, Some(Duration::ZERO));
    }
}

/// Returns the next data from a stream, which is empty if the stream has ended or failed. Without a
/// stream, this never completes.
async fn read(stream: Option<&mut TcpStream>) -> Vec<u8> {
    let Some(stream) = stream else {
        return std::future::pending().await;
    };

    let mut data = Vec::with_capacity(64 * 1024);
    let _ = stream.read_buf(&mut data).await;
    data
}
