//! Chooses the rustls `CryptoProvider`, which is a process-wide setting.
//!
//! A provider installed by the application always takes precedence. Otherwise, the `tls` feature
//! supplies ring. A build that enables only the `*-no-provider` features doesn't supply a provider.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

use crate::types::error::{LockError, invalid};

/// Returns the process's provider, or else ring. Installs nothing.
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
/// The MySQL, ZooKeeper and Redis clients take no provider as an argument, and would panic without
/// an installed one. The other stores install it, too, because programs may rely on that.
pub(crate) fn install_provider() -> Result<Arc<CryptoProvider>, LockError> {
    let provider = available().ok_or_else(|| {
        invalid(
            "url",
            "TLS requires a rustls `CryptoProvider`, but none is installed; before you connect, \
             call `install_default()` on a provider such as \
             `rustls::crypto::aws_lc_rs::default_provider()`",
        )
    })?;

    // This fails if a provider is installed already, which then stays.
    let _ = CryptoProvider::clone(&provider).install_default();
    Ok(provider)
}
