//! A stand-in for a proxy that shards Redis by hash tags. It has one shard. Like a real one, it
//! can't route a script without a key.

use std::io;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

/// Tells how the proxy handles a script that names no key.
#[derive(Clone, Copy)]
pub(crate) enum Keyless {
    IsUnknownCommand,
    ClosesConnection,
}

/// Starts a proxy before a server, and returns its address. It ends with the test's runtime.
pub(crate) async fn start(server: String, keyless: Keyless) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, server.clone(), keyless));
        }
    });
    address
}

async fn relay(client: TcpStream, server: String, keyless: Keyless) -> io::Result<()> {
    let server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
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
        let mut words = read_command(&mut client).await?;
        let is_script = words[0].to_ascii_uppercase().starts_with(b"EVAL");
        if is_script && words[2] == b"0" {
            match keyless {
                // The server sends the error, so that the replies of a pipeline keep their order.
                Keyless::IsUnknownCommand => words[0] = b"KEYLESS".to_vec(),
                Keyless::ClosesConnection => return Ok(()),
            }
        }
        let packed = redis::Cmd::new().arg(words).get_packed_command();
        server.write_all(&packed).await?;
    }
}

async fn read_command(client: &mut BufReader<OwnedReadHalf>) -> io::Result<Vec<Vec<u8>>> {
    let mut words = Vec::new();
    for _ in 0..read_length(client).await? {
        let length = read_length(client).await?;
        let mut word = vec![0; length + "\r\n".len()];
        client.read_exact(&mut word).await?;
        word.truncate(length);
        words.push(word);
    }
    Ok(words)
}

/// Reads a line such as `*3` or `$5`.
async fn read_length(client: &mut BufReader<OwnedReadHalf>) -> io::Result<usize> {
    let mut line = String::new();
    client.read_line(&mut line).await?;
    let digits = line.trim_start_matches(['*', '$']).trim_end();
    digits.parse().map_err(io::Error::other)
}
