//! A TCP forwarder that counts requests.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};

static REQUESTS: AtomicUsize = AtomicUsize::new(0);

/// A Redis command is an array of strings, so it begins with this.
pub(super) const REDIS: &[u8] = b"\r\n*";

/// A PostgreSQL statement ends with the message `Sync`.
pub(super) const POSTGRES: &[u8] = b"S\0\0\0\x04";

pub(super) fn requests() -> usize {
    REQUESTS.load(Ordering::Relaxed)
}

/// Returns the forwarder's address. It counts how often clients send `mark`.
pub(super) fn before(server: String, mark: &'static [u8]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let Ok(server) = TcpStream::connect(&server) else { continue };
            for (from, to, mark) in [(&client, &server, Some(mark)), (&server, &client, None)] {
                let (from, to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                std::thread::spawn(move || copy(from, to, mark));
            }
        }
    });
    address
}

fn copy(mut from: TcpStream, mut to: TcpStream, mark: Option<&[u8]>) -> std::io::Result<()> {
    to.set_nodelay(true)?;
    let (mut buffer, mut unsearched) = (vec![0; 64 * 1024], Vec::new());
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        to.write_all(&buffer[..length])?;
        if let Some(mark) = mark {
            unsearched.extend_from_slice(&buffer[..length]);
            REQUESTS
                .fetch_add(unsearched.windows(mark.len()).filter(|window| *window == mark).count(), Ordering::Relaxed);
            unsearched.drain(..unsearched.len().saturating_sub(mark.len() - 1));
        }
    }
    to.shutdown(Shutdown::Both)
}
