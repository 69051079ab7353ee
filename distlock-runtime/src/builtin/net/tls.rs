//! A store's TLS settings. The certificates are read again for each new connection.

#[cfg(feature = "tls-no-provider")]
mod config;
#[cfg(feature = "tls-no-provider")]
mod provider;

use std::sync::Arc;

#[cfg(feature = "tls-no-provider")]
pub(crate) use self::provider::install_provider;
use super::certificates::Certificates;
use crate::LockError;
use crate::base::sync::Mutex;
use crate::store::Finding;

/// How strictly the server's certificate is verified. By default, `psql` behaves like `Authority`
/// if it has a root certificate, and like `Anybody` otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trust {
    /// The certificate isn't even parsed, as with `#insecure` in the `redis` crate. This allows
    /// X.509 v1 certificates, which rustls can't parse.
    Unchecked,
    /// Any certificate is accepted. The connection is encrypted, but the server isn't
    /// authenticated.
    Anybody,
    /// A known authority has signed the server's certificate.
    Authority,
    /// A known authority has signed the certificate, and it matches the host name.
    AuthorityAndName,
}

impl Trust {
    /// Returns a warning for `doctor` unless the host name is verified.
    ///
    /// We warn even for a local address. That address could be one end of a tunnel, and enabling
    /// TLS shows that the user doesn't trust the network path to the server.
    pub(crate) fn warning(self, fix: &str) -> Option<Finding> {
        let found = match self {
            Trust::Unchecked | Trust::Anybody => {
                "TLS is enabled, but neither the certificate nor the host name is verified, so \
                 an attacker could impersonate the server"
            }
            Trust::Authority => {
                "TLS is enabled, but the host name isn't verified, so anyone with a certificate \
                 from the same CA could impersonate the server"
            }
            Trust::AuthorityAndName => return None,
        };
        Some(Finding::warning("tls", found, fix))
    }
}

/// The TLS settings of a store.
pub(crate) struct Tls {
    pub(crate) trust: Trust,
    /// The protocols to offer by ALPN.
    protocols: &'static [&'static str],
    loaded: Mutex<Loaded>,
}

/// The last usable certificates, and the configuration made from them.
#[derive(Default)]
struct Loaded {
    certificates: Certificates,
    /// Whether the last attempt to reload the files failed. Consecutive failures are logged only
    /// once.
    is_outdated: bool,
    /// The cached configuration. Reading the system's roots takes milliseconds, so this is kept
    /// until a file changes.
    #[cfg(feature = "tls-no-provider")]
    config: Option<Arc<rustls::ClientConfig>>,
}

/// Returns `true` if TLS failed because of either our certificate or the server's. Such an error
/// persists until someone replaces the certificate.
#[cfg_attr(not(feature = "tls-no-provider"), allow(unused_variables))]
pub(crate) fn is_about_certificates(error: &std::io::Error) -> bool {
    #[cfg(feature = "tls-no-provider")]
    match error
        .get_ref()
        .and_then(|cause| cause.downcast_ref::<rustls::Error>())
    {
        Some(rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented) => {
            return true;
        }
        // These codes are the TLS alerts `no_certificate` through `certificate_unknown`, followed
        // by `unknown_ca`, `access_denied` and `certificate_required`.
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

    /// Reloads the files, and returns the certificates.
    ///
    /// If the files are unusable, returns the previous certificates. This can happen during a
    /// rotation, when the key has been replaced but its certificate hasn't.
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
                    "failed to reload the TLS certificates; continuing to use the previous \
                     certificates"
                );
            }
        }

        loaded.certificates.clone()
    }

    /// Fails if TLS can't be set up, for example because no certificate authority is known.
    ///
    /// This method doesn't install a crypto provider, because the connection might not use TLS
    /// after all. If no provider is available, the check is skipped.
    #[cfg(feature = "postgres")]
    pub(crate) fn check(&self) -> Result<(), LockError> {
        if let Some(provider) = provider::available() {
            config::config(self.trust, &self.loaded.lock().certificates, provider)?;
        }
        Ok(())
    }

    /// Returns the rustls configuration for a new connection. This method may install a
    /// process-wide crypto provider, so call it only if a TLS handshake will follow.
    #[cfg(feature = "tls-no-provider")]
    pub(crate) fn config(&self) -> Result<Arc<rustls::ClientConfig>, LockError> {
        // Reload the files, which drops the cached configuration if any of them has changed.
        self.certificates();
        let mut loaded = self.loaded.lock();
        if let Some(config) = &loaded.config {
            return Ok(config.clone());
        }

        let mut config = config::config(self.trust, &loaded.certificates, install_provider()?)?;
        config.alpn_protocols = self
            .protocols
            .iter()
            .map(|protocol| protocol.as_bytes().to_vec())
            .collect();
        Ok(loaded.config.insert(Arc::new(config)).clone())
    }
}
