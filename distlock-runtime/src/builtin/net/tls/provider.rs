//! Chooses the rustls `CryptoProvider`, which is a process-wide setting.
//!
//! A provider installed by the application always takes precedence. Otherwise, the `tls` feature
//! supplies ring. A build that enables only the `*-no-provider` features doesn't supply a provider.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

use crate::types::error::{LockError, invalid};

/// Returns the process's provider, falling back to ring without installing it.
pub(super) fn available() -> Option<Arc<CryptoProvider>> {
    #[cfg(feature = "tls")]
    #[allow(
        deprecated,
        reason = "newer versions of rustls prefer another provider"
    )]
    let built_in = || Some(Arc::new(rustls::crypto::ring::default_provider()));
    #[cfg(not(feature = "tls"))]
    let built_in = || None;
    CryptoProvider::get_default().cloned().or_else(built_in)
}

/// Returns the process's provider, and installs ring if there is none. Call this only for a
/// connection that uses TLS.
///
/// The MySQL, ZooKeeper and Redis clients don't accept a provider as an argument, and would panic
/// if none were installed. The other stores install a provider too, because applications may rely
/// on one being installed.
pub(crate) fn install_provider() -> Result<Arc<CryptoProvider>, LockError> {
    let provider = available().ok_or_else(|| {
        invalid(
            "url",
            "TLS requires a rustls `CryptoProvider`, but none is installed; before you connect, \
             call `install_default()` on a provider such as \
             `rustls::crypto::aws_lc_rs::default_provider()`",
        )
    })?;

    // Ignore the error, which only means that a provider is already installed and stays in place.
    let _ = CryptoProvider::clone(&provider).install_default();
    Ok(provider)
}
