//! The TLS handshake, which the driver starts only if both `sslmode` and the server allow TLS.

use std::error::Error;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::base::erased::boxed;
use crate::builtin::net::tls::Tls;

/// Defers setting up rustls until the handshake begins, so that a connection without TLS doesn't
/// need or install a crypto provider.
pub(crate) struct Handshake<'a> {
    pub(crate) tls: &'a Tls,
    /// The name that the server's certificate must have.
    pub(crate) host: &'a str,
}

impl<'a, S> TlsConnect<S> for Handshake<'a>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    type Stream = <MakeRustlsConnect as MakeTlsConnect<S>>::Stream;
    type Error = Box<dyn Error + Send + Sync>;
    type Future = BoxFuture<'a, Result<Self::Stream, Self::Error>>;

    fn connect(self, stream: S) -> Self::Future {
        boxed(async move {
            let config = rustls::ClientConfig::clone(&*self.tls.config()?);
            let mut rustls = MakeRustlsConnect::new(config);
            let connector = MakeTlsConnect::<S>::make_tls_connect(&mut rustls, self.host)?;
            Ok(connector.connect(stream).await?)
        })
    }
}
