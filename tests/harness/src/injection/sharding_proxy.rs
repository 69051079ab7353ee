//! Mock proxies that shard Redis by hash tag. They stop when the test's runtime shuts down.
//!
//! [`two_shards`] imitates the behavior that we observed in Envoy 1.40. The difference is that
//! Envoy can eject a shard and route its keys elsewhere, which the mock never does.

use std::io;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

/// A RESP3 proxy's reply to `HELLO`, without the fields that don't matter here.
const HELLO: &str = "%2\r\n$6\r\nserver\r\n$5\r\nproxy\r\n\
    $4\r\nmode\r\n$10\r\nstandalone\r\n";

/// Records the keys of each script that tried to access more than one shard.
pub type Misrouted = Arc<Mutex<Vec<Vec<String>>>>;

/// The newest protocol that the proxy speaks.
#[derive(Clone, Copy)]
pub enum Protocol {
    /// Like Envoy, the proxy rejects `HELLO 3`.
    Resp2,
    Resp3,
}

/// How the proxy handles a script that has no keys.
#[derive(Clone, Copy)]
pub enum Keyless {
    IsUnknownCommand,
    ClosesConnection,
}

/// Starts a proxy and returns its address. Like Envoy, the proxy never replies with `CROSSSLOT`.
pub async fn two_shards(shards: [String; 2], protocol: Protocol, misrouted: Misrouted) -> String {
    listen(move |client| {
        let shards = shards.clone().map(Shard::at);
        route(client, shards, protocol, misrouted.clone())
    })
    .await
}

/// Starts a proxy that forwards everything except scripts without a key, and returns its address.
pub async fn one_shard(server: String, keyless: Keyless) -> String {
    listen(move |client| relay(client, server.clone(), keyless)).await
}

async fn listen<F>(serve: impl Fn(TcpStream) -> F + Send + 'static) -> String
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();

    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            if client.set_nodelay(true).is_ok() {
                tokio::spawn(serve(client));
            }
        }
    });
    address
}

/// Picks a shard based on the key's hash tag. As in Envoy, the choice is unrelated to the key's
/// Redis Cluster slot.
pub fn shard_of(name: &str) -> usize {
    let tag = name.split(['{', '}']).nth(1).unwrap_or(name);
    tag.bytes().map(usize::from).sum::<usize>() % 2
}

/// Sends each command to the shard of its first key.
async fn route(
    client: TcpStream,
    mut shards: [Shard; 2],
    protocol: Protocol,
    misrouted: Misrouted,
) -> io::Result<()> {
    let mut client = BufReader::new(client);
    loop {
        let command = read_frame(&mut client).await?;
        let words = words_of(&command);
        let home = |keys: &[String]| {
            let shard = shard_of(&keys[0]);
            if keys.iter().any(|key| shard_of(key) != shard) {
                misrouted.lock().unwrap().push(keys.to_vec());
            }
            shard
        };

        let reply = match (words[0].as_str(), protocol) {
            ("HELLO", Protocol::Resp2) => b"-NOPROTO unsupported protocol version\r\n".into(),
            ("HELLO", Protocol::Resp3) => HELLO.into(),
            ("CLIENT" | "INFO" | "PUBLISH" | "SUBSCRIBE", _) => b"-ERR unknown command\r\n".into(),
            ("SCAN", _) => scan_all(&mut shards, &command).await,
            ("EVAL" | "EVALSHA", _) => {
                let keys = &words[3..][..words[2].parse().unwrap()];
                shards[home(keys)].reply_to(&command).await
            }
            _ => shards[home(&words[1..2])].reply_to(&command).await,
        };
        client.write_all(&reply).await?;
    }
}

/// Sends a `SCAN` to both shards, and returns a single array with each shard's cursor and page of
/// keys.
async fn scan_all(shards: &mut [Shard; 2], command: &[u8]) -> Vec<u8> {
    let mut joined = b"*4\r\n".to_vec();
    for shard in shards {
        let reply = shard.reply_to(command).await;
        let Some(cursor_and_page) = reply.strip_prefix(b"*2\r\n") else {
            return reply;
        };
        joined.extend(cursor_and_page);
    }
    joined
}

/// A Redis server behind the proxy. `connection` is `None` before the first command and after a
/// failure.
struct Shard {
    address: String,
    connection: Option<BufReader<TcpStream>>,
}

impl Shard {
    fn at(address: String) -> Shard {
        Shard {
            address,
            connection: None,
        }
    }

    /// Sends a command to the shard, and returns the reply. If the connection fails, returns the
    /// error that Envoy uses for a command that may or may not have run.
    async fn reply_to(&mut self, command: &[u8]) -> Vec<u8> {
        let reply = self.exchange(command).await;
        reply.unwrap_or_else(|_| b"-upstream failure\r\n".into())
    }

    async fn exchange(&mut self, command: &[u8]) -> io::Result<Vec<u8>> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => BufReader::new(TcpStream::connect(&self.address).await?),
        };

        connection.write_all(command).await?;
        let reply = read_frame(&mut connection).await?;
        self.connection = Some(connection);
        Ok(reply)
    }
}

async fn relay(client: TcpStream, server: String, keyless: Keyless) -> io::Result<()> {
    let server = TcpStream::connect(server).await?;
    server.set_nodelay(true)?;
    let (from_client, mut to_client) = client.into_split();
    let (mut from_server, to_server) = server.into_split();
    tokio::select! {
        ended = forward(BufReader::new(from_client), to_server, keyless) => ended,
        ended = tokio::io::copy(&mut from_server, &mut to_client) => ended.map(drop),
    }
}

async fn forward(
    mut client: BufReader<OwnedReadHalf>,
    mut server: OwnedWriteHalf,
    keyless: Keyless,
) -> io::Result<()> {
    loop {
        let mut words = words_of(&read_frame(&mut client).await?);
        let is_script = words[0].to_ascii_uppercase().starts_with("EVAL");
        if is_script && words[2] == "0" {
            match keyless {
                // Send an unknown command instead of replying from here. The server then generates
                // the error, so pipelined replies stay in order.
                Keyless::IsUnknownCommand => words[0] = "KEYLESS".into(),
                Keyless::ClosesConnection => return Ok(()),
            }
        }
        let packed = redis::Cmd::new().arg(words).get_packed_command();
        server.write_all(&packed).await?;
    }
}

fn words_of(command: &[u8]) -> Vec<String> {
    redis::from_redis_value(redis::parse_redis_value(command).unwrap()).unwrap()
}

/// Reads one command or reply in RESP2.
async fn read_frame(stream: &mut BufReader<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut frame = Vec::new();
    let mut missing = 1;
    while missing > 0 {
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        let (kind, rest) = line
            .split_at_checked(1)
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        frame.extend(line.as_bytes());
        missing -= 1;

        match (kind, rest.trim_end().parse::<usize>()) {
            ("*", Ok(elements)) => missing += elements,
            ("$", Ok(length)) => {
                let mut text = vec![0; length + "\r\n".len()];
                stream.read_exact(&mut text).await?;
                frame.extend(text);
            }
            _ => {}
        }
    }
    Ok(frame)
}
