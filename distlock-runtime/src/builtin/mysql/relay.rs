//! Detects whether a server offers TLS, without wasting a connection.
//!
//! The driver needs to know whether to use TLS before it connects, and drops the connection if we
//! guess wrong. The server counts each dropped connection as an error from the client's host, and
//! blocks the host after a hundred errors. To avoid this, we open the first connection ourselves,
//! peek at the server's greeting, and relay the connection to the driver through a loopback port.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::time::Duration;

use futures_util::future::select;
use tokio::io::copy;
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::base::gauge::Counted;
use crate::builtin::net::dial;

/// How long the loopback port waits for the driver.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to a server, and starts the relay. Returns whether the server offers TLS, and the
/// loopback address that the driver should connect to. `open` is dropped when the connection
/// closes.
pub(super) async fn start(address: SocketAddr, open: Counted) -> io::Result<(bool, SocketAddr)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let mut server = dial::connect(address).await?;

    let mut greeting = [0; 256];
    let length = server.peek(&mut greeting).await?;

    let local = listener.local_addr()?;
    tokio::spawn(async move {
        let (mut driver, _) = timeout(ACCEPT_TIMEOUT, listener.accept()).await??;
        drop(listener);
        driver.set_nodelay(true)?;

        let (mut requests, mut to_driver) = driver.split();
        let (mut replies, mut to_server) = server.split();
        let sending = pin!(copy(&mut requests, &mut to_server));
        let receiving = pin!(copy(&mut replies, &mut to_driver));
        // The relay stops as soon as either direction closes. The driver sees a failure as a closed
        // connection.
        let _ = select(sending, receiving).await;

        drop(open);
        io::Result::Ok(())
    });

    Ok((
        greeting.get(..length).and_then(offers_tls) != Some(false),
        local,
    ))
}

/// Reads the `CLIENT_SSL` flag from a server's greeting. Returns `None` if the greeting is too
/// short.
fn offers_tls(greeting: &[u8]) -> Option<bool> {
    // The greeting starts with a 5-byte header and a NUL-terminated version string. The flag is in
    // the 15th byte after the NUL.
    let rest = greeting.get(5..)?;
    let end_of_version = rest.iter().position(|byte| *byte == 0)?;
    rest.get(end_of_version + 15).map(|flags| flags & 0x08 != 0)
}
