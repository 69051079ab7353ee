//! Encrypted connections, and whom they trust.

#[cfg(feature = "tls")]
mod config;

use std::sync::Arc;

#[cfg(feature = "tls")]
pub(crate) use self::config::provider;
use super::certificates::Certificates;
use crate::LockError;
use crate::sync::Mutex;

/// Whom to trust. The first two are what `psql` does unless it's told otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trust {
    /// The connection is encrypted, and the server may be anybody.
    Anybody,
    /// A known authority has signed the server's certificate.
    Authority,
    /// The certificate is also for the name of this host.
    AuthorityAndName,
}

pub(crate) struct Tls {
    pub(crate) trust: Trust,
    /// These are offered by ALPN.
    protocols: &'static [&'static str],
    loaded: Mutex<Loaded>,
}

#[derive(Default)]
struct Loaded {
    certificates: Certificates,
    is_outdated: bool,
    /// Reading the system's roots takes milliseconds, so this is kept until a file changes.
    #[cfg(feature = "tls")]
    config: Option<Arc<rustls::ClientConfig>>,
}

/// Whether TLS failed because of a certificate, ours or the server's. That stays until somebody
/// replaces it.
#[cfg_attr(not(feature = "tls"), allow(unused_variables))]
pub(crate) fn is_about_certificates(error: &std::io::Error) -> bool {
    #[cfg(feature = "tls")]
    match error
        .get_ref()
        .and_then(|cause| cause.downcast_ref::<rustls::Error>())
    {
        Some(rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented) => {
            return true;
        }
        // The alerts from `no_certificate` to `certificate_unknown`, `unknown_ca`, `access_denied`
        // and `certificate_required`.
        Some(rustls::Error::AlertReceived(alert)) => {
            return matches!(u8::from(*alert), 41..=46 | 48 | 49 | 116);
        }
        _ => {}
    }
    false
}

impl Tls {
    pub(crate) fn new(
        trust: Trust,
        certificates: &Certificates,
        protocols: &'static [&'static str],
    ) -> Result<Tls, LockError> {
        Ok(Tls {
            trust,
            protocols,
            loaded: Mutex::new(Loaded {
                certificates: certificates.read()?,
                ..Loaded::default()
            }),
        })
    }

    /// Reads the files again. While they can't be used, as when the key is rotated and its
    /// certificate isn't yet, the old ones stay.
    pub(crate) fn certificates(&self) -> Certificates {
        let mut loaded = self.loaded.lock();
        match loaded.certificates.read() {
            Ok(read) if read == loaded.certificates => loaded.is_outdated = false,
            Ok(certificates) => {
                *loaded = Loaded {
                    certificates,
                    ..Loaded::default()
                }
            }
            Err(_) if loaded.is_outdated => {}
            Err(error) => {
                loaded.is_outdated = true;
                tracing::warn!(
                    target: "distlock", %error,
                    "new certificates can't be used, so the old ones stay"
                );
            }
        }
        loaded.certificates.clone()
    }

    #[cfg(feature = "tls")]
    pub(crate) fn config(&self) -> Result<Arc<rustls::ClientConfig>, LockError> {
        self.certificates();
        let mut loaded = self.loaded.lock();
        if let Some(config) = &loaded.config {
            return Ok(config.clone());
        }
        let mut config = config::config(self.trust, &loaded.certificates)?;
        config.alpn_protocols = self
            .protocols
            .iter()
            .map(|protocol| protocol.as_bytes().to_vec())
            .collect();
        Ok(loaded.config.insert(Arc::new(config)).clone())
    }
}
