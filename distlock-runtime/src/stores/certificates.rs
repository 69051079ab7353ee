//! Certificates for encrypted connections.

use std::fmt;

use crate::LockError;
use crate::error::invalid;

/// Certificates in PEM form, beside those of the system.
#[derive(Clone, Default)]
pub(crate) struct Certificates {
    /// The certificates to trust, instead of those that the system trusts.
    pub(crate) roots: Option<Vec<u8>>,
    /// Our own certificate, with those that vouch for it, and its key.
    pub(crate) client: Option<(Vec<u8>, Vec<u8>)>,
}

impl Certificates {
    /// The option of the builder that was used, if any.
    pub(crate) fn option(&self) -> Option<&'static str> {
        let client = self.client.as_ref().map(|_| "client_certificate");
        self.roots.as_ref().map(|_| "root_certificates").or(client)
    }

    /// Refuses certificates where they would be ignored, because whoever sets one relies on it.
    pub(crate) fn none_for(&self, place: &str) -> Result<(), LockError> {
        let fix = "certificates are for a URL that begins with `rediss://`, `rediss-sentinel://` or `postgres://`";
        self.option().map_or(Ok(()), |option| Err(invalid(option, format!("{place}; {fix}"))))
    }
}

/// Explains an error of rustls about a certificate that OpenSSL accepts.
pub(super) fn hint(error: &str) -> &'static str {
    if error.contains("UnsupportedCertVersion") {
        "; the certificate is X.509 version 1: issue one of version 3, with a `subjectAltName`"
    } else if error.contains("CaUsedAsEndEntity") {
        "; the server uses the certificate of an authority as its own: issue one with `basicConstraints=CA:FALSE`"
    } else {
        ""
    }
}

#[cfg(feature = "tls")]
mod check {
    use rustls::RootCertStore;
    use rustls::crypto::CryptoProvider;
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};
    use rustls::sign::CertifiedKey;

    use super::Certificates;
    use crate::LockError;
    use crate::error::invalid;

    impl Certificates {
        /// Checks what others would find out only when they connect, or never: the `redis` crate accepts a text without certificates.
        ///
        /// The errors quote nothing, because somebody may have mixed up certificate and private key.
        pub(in crate::stores) fn check(&self) -> Result<(), LockError> {
            if let Some(pem) = &self.roots {
                let mut store = RootCertStore::empty();
                for certificate in certificates("root_certificates", pem)? {
                    store.add(certificate).map_err(|error| {
                        invalid("root_certificates", format!("one of them is no certificate to trust: {error}"))
                    })?;
                }
            }
            if let Some((pem, key)) = &self.client {
                let of_client = |reason: String| invalid("client_certificate", reason);
                let chain = certificates("client_certificate", pem)?;
                let key = PrivateKeyDer::from_pem_slice(key)
                    .map_err(|_| of_client("the key is no private key in PEM form".to_owned()))?;
                if let Some(provider) = CryptoProvider::get_default() {
                    CertifiedKey::from_der(chain, key, provider)
                        .map_err(|error| of_client(format!("certificate and key can't be used together: {error}")))?;
                }
            }
            Ok(())
        }
    }

    fn certificates(option: &'static str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, LockError> {
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
        match found {
            Ok(found) if found.is_empty() => Err(invalid(option, "there is no certificate in PEM form in it")),
            Ok(found) => Ok(found),
            Err(_) => Err(invalid(option, "it is damaged: not all of it is in PEM form")),
        }
    }
}

impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.option().map_or("None", |_| "Some(..)"))
    }
}
