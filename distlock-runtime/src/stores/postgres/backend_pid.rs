//! Reads the process id that the server has named at login. A pooler names one of its own making.
//!
//! tokio-postgres shows the id only in a cancel request. So this has one written into memory.
//! Nothing is sent.

use std::future::{Ready, ready};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::Client;
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};

pub(super) fn at_login(client: &Client) -> Option<i32> {
    let mut request = Vec::new();
    client
        .cancel_token()
        .cancel_query_raw(LastWrite(&mut request), Unencrypted)
        .now_or_never()?
        .ok()?;
    // The length and the request code come first.
    Some(i32::from_be_bytes(request.get(8..12)?.try_into().ok()?))
}

struct LastWrite<'a>(&'a mut Vec<u8>);

impl AsyncRead for LastWrite<'_> {
    /// Accepts the request for TLS.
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

struct Unencrypted;

impl<'a> TlsConnect<LastWrite<'a>> for Unencrypted {
    type Stream = LastWrite<'a>;
    type Error = io::Error;
    type Future = Ready<io::Result<LastWrite<'a>>>;

    fn connect(self, stream: LastWrite<'a>) -> Self::Future {
        ready(Ok(stream))
    }
}
