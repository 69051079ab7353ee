//! TLS for our own socket.

use crate::stores::Certificates;

/// What the connections of a store trust.
#[cfg_attr(not(feature = "tls"), allow(dead_code))]
pub(crate) struct Tls {
    certificates: Certificates,
    /// Reading the system's roots takes milliseconds, so it's done once.
    #[cfg(feature = "tls")]
    connector: std::sync::OnceLock<Option<tokio_rustls::TlsConnector>>,
}

impl Tls {
    pub(crate) fn new(certificates: &Certificates) -> Tls {
        Tls {
            certificates: certificates.clone(),
            #[cfg(feature = "tls")]
            connector: std::sync::OnceLock::new(),
        }
    }

    /// Returns `None` if the `redis` crate should try: the application may have compiled roots into that, which the system lacks.
    #[cfg(feature = "tls")]
    pub(super) async fn connect(
        &self,
        host: &str,
        stream: tokio::net::TcpStream,
    ) -> std::io::Result<Option<tokio_rustls::client::TlsStream<tokio::net::TcpStream>>> {
        use crate::stores::tls::{Trust, config};

        let new = || {
            config(Trust::AuthorityAndName, &self.certificates, b"")
                .ok()
                .map(|config| std::sync::Arc::new(config).into())
        };
        let (Some(connector), Ok(name)) = (self.connector.get_or_init(new), host.to_owned().try_into()) else {
            return Ok(None);
        };
        let unknown = rustls::Error::from(rustls::CertificateError::UnknownIssuer);
        match connector.connect(name, stream).await {
            Err(error)
                if self.certificates.roots.is_none()
                    && error.get_ref().and_then(|cause| cause.downcast_ref()) == Some(&unknown) =>
            {
                Ok(None)
            }
            stream => stream.map(Some),
        }
    }
}
