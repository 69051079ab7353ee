//! Keeps the password from a `credentials` callback off an unencrypted network.
//!
//! A server that checks access tokens asks for the password itself instead of a hash, and the driver
//! has no setting to decline. We therefore watch the socket for that message. We don't simply
//! require TLS, because SCRAM and MD5 don't reveal a password.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const REFUSAL: &str = "the server asked for the password from the `credentials` callback in clear \
    text, over a connection without TLS; turn on TLS and set `sslmode=verify-full`, or set \
    `sslmode=disable` if something else encrypts the connection";

/// A socket, below any TLS, that fails instead of sending a secret.
pub(super) struct Guarded<S> {
    pub(super) socket: S,
    /// The password to protect, or `None` to send everything.
    pub(super) secret: Option<Vec<u8>>,
}

impl<S> Guarded<S> {
    /// Returns whether `bytes` are a `PasswordMessage` with the secret. That message consists of
    /// `p`, four bytes for the length, the password and a NUL.
    fn reveals_secret(&self, bytes: &[u8]) -> bool {
        match (bytes, &self.secret) {
            ([b'p', _, _, _, _, password @ .., 0], Some(secret)) => password == &secret[..],
            _ => false,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Guarded<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Guarded<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.reveals_secret(bytes) {
            return Poll::Ready(Err(io::Error::other(REFUSAL)));
        }
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
