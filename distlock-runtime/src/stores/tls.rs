//! Encrypted connections, and whom they trust.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::LockError;
use crate::error::invalid;
use crate::stores::certificates::Certificates;

/// Whom to trust. The first two are what `psql` does unless it's told otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "postgres"), allow(dead_code))]
pub(super) enum Trust {
    /// The connection is encrypted, and the server may be anybody.
    Anybody,
    /// A known authority has signed the server's certificate.
    Authority,
    /// The certificate is also for the name of this host.
    AuthorityAndName,
}

/// `protocol` is offered by ALPN, unless it is empty.
pub(super) fn config(trust: Trust, certificates: &Certificates, protocol: &[u8]) -> Result<ClientConfig, LockError> {
    // Without a provider, rustls panics. An error means that the application has installed one, and that one stays.
    #[allow(deprecated, reason = "newer versions of rustls prefer another provider")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    certificates.check()?;
    let unusable = |error: Error| invalid("url", format!("TLS can't be set up: {error}"));
    let provider =
        CryptoProvider::get_default().cloned().ok_or_else(|| unusable(Error::General("no provider".to_owned())))?;
    let authorities = if trust == Trust::Anybody {
        None
    } else {
        let roots = Arc::new(roots(certificates));
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build();
        let none = |error| invalid("root_certificates", format!("no authority is known here: {error}"));
        Some(verifier.map_err(none)?)
    };
    let verifier = Verifier { authorities, checks_name: trust == Trust::AuthorityAndName, provider: provider.clone() };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(unusable)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match &certificates.client {
        None => builder.with_no_client_auth(),
        Some((certificate, key)) => {
            let chain = CertificateDer::pem_slice_iter(certificate).filter_map(Result::ok).collect();
            let no_key = |_| invalid("client_certificate", "the key is no private key in PEM form");
            let key = PrivateKeyDer::from_pem_slice(key).map_err(no_key)?;
            builder.with_client_auth_cert(chain, key).map_err(unusable)?
        }
    };
    config.alpn_protocols = (!protocol.is_empty()).then(|| protocol.to_vec()).into_iter().collect();
    Ok(config)
}

fn roots(certificates: &Certificates) -> RootCertStore {
    let mut store = RootCertStore::empty();
    match &certificates.roots {
        Some(pem) => store.add_parsable_certificates(CertificateDer::pem_slice_iter(pem).filter_map(Result::ok)),
        None => store.add_parsable_certificates(rustls_native_certs::load_native_certs().certs),
    };
    store
}

#[derive(Debug)]
struct Verifier {
    authorities: Option<Arc<WebPkiServerVerifier>>,
    checks_name: bool,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(authorities) = &self.authorities else { return Ok(ServerCertVerified::assertion()) };
        match authorities.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            // The name is looked at last, so all else is right.
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if !self.checks_name => Ok(ServerCertVerified::assertion()),
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
