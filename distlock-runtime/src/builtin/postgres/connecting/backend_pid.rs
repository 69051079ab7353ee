//! Reads the process ID that the server reported at login.
//!
//! A pooler reports a made-up ID, so we can detect one by comparing this ID with
//! `pg_backend_pid()`.
//!
//! tokio-postgres exposes the ID only in a cancel request. To read it, we have the driver write a
//! cancel request to an in-memory stream. Nothing is sent to the server.

use std::future::{Ready, ready};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::Client;
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};

/// Returns the process ID that the server reported to `client` at login.
pub(crate) fn at_login(client: &Client) -> Option<i32> {
    // The in-memory stream is always ready, so one poll is enough.
    let mut request = Vec::new();
    client
        .cancel_token()
        .cancel_query_raw(LastWrite(&mut request), Unencrypted)
        .now_or_never()?
        .ok()?;

    // In a cancel request, the process ID follows the length and the request code.
    Some(i32::from_be_bytes(request.get(8..12)?.try_into().ok()?))
}

/// An in-memory stream that keeps only the last write.
struct LastWrite<'a>(&'a mut Vec<u8>);

impl AsyncRead for LastWrite<'_> {
    /// Replies `S` (yes) to the 8-byte `SSLRequest`.
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if buffer.remaining() > 0 && self.0.len() == 8 {
            buffer.put_slice(b"S");
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for LastWrite<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        *self.0 = bytes.to_vec();
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl TlsStream for LastWrite<'_> {
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}

/// A TLS connector that returns the stream unchanged.
struct Unencrypted;

impl<'a> TlsConnect<LastWrite<'a>> for Unencrypted {
    type Stream = LastWrite<'a>;
    type Error = io::Error;
    type Future = Ready<io::Result<LastWrite<'a>>>;

    fn connect(self, stream: LastWrite<'a>) -> Self::Future {
        ready(Ok(stream))
    }
}
