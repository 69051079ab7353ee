//! Lends a stream to the `redis` crate for the login, and takes the stream back afterwards.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use redis::aio::MultiplexedConnection;
use redis::{RedisConnectionInfo, RedisError};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::stream::Stream;
use crate::base::sync::Mutex;

/// Authenticates, and selects the protocol and the database.
pub(super) async fn log_in(
    stream: Stream,
    settings: &RedisConnectionInfo,
) -> Result<Stream, RedisError> {
    let shared = SharedStream::new(stream);
    // The crate's constructor runs the handshake. Dropping its connection leaves us as the only
    // owner of the stream.
    drop(MultiplexedConnection::new(settings, SharedStream(shared.0.clone())).await?);

    let stream =
        Arc::into_inner(shared.0).ok_or_else(|| io::Error::from(io::ErrorKind::BrokenPipe))?;
    Ok(stream.into_inner())
}

/// A stream with shared ownership, because the `redis` crate never returns a stream that it is
/// given.
pub(super) struct SharedStream(Arc<Mutex<Stream>>);

impl SharedStream {
    pub(super) fn new(stream: Stream) -> SharedStream {
        SharedStream(Arc::new(Mutex::new(stream)))
    }
}

impl AsyncRead for SharedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().reader).poll_read(cx, buffer)
    }
}

impl AsyncWrite for SharedStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0.lock().writer).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().writer).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().writer).poll_shutdown(cx)
    }
}
