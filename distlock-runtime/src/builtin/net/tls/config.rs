//! Builds the rustls configuration from certificates and a [`Trust`] level.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

use super::Trust;
use super::provider::available;
use crate::builtin::net::certificates::{Certificates, Pem};
use crate::types::error::{LockError, invalid};

/// Builds a configuration. Without configured roots, it trusts the system's authorities.
pub(super) fn config(
    trust: Trust,
    certificates: &Certificates,
    provider: Arc<CryptoProvider>,
) -> Result<ClientConfig, LockError> {
    let unusable = |error: Error| invalid("url", format!("failed to set up TLS: {error}"));

    let authorities = if matches!(trust, Trust::Unchecked | Trust::Anybody) {
        None
    } else {
        let roots = Arc::new(
            certificates
                .roots
                .as_ref()
                .map_or_else(|| Ok(system_roots()), roots)?,
        );
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build();
        Some(verifier.map_err(|error| {
            invalid(
                "root_certificates",
                format!("no trusted CA certificates were found: {error}"),
            )
        })?)
    };

    let algorithms = provider.signature_verification_algorithms;
    let verifier = Verifier {
        authorities,
        trust,
        algorithms,
    };

    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(unusable)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    match &certificates.client {
        None => Ok(builder.with_no_client_auth()),
        Some((certificate, key)) => builder
            .with_client_auth_cert(chain(certificate)?, private_key(key)?)
            .map_err(unusable),
    }
}

impl Certificates {
    /// Checks that the root certificates are valid and that the client certificate matches its key.
    /// Otherwise, a mistake would go unnoticed until the first connection.
    pub(crate) fn check(&self) -> Result<(), LockError> {
        if let Some(pem) = &self.roots {
            roots(pem)?;
        }

        let Some((certificate, key)) = &self.client else {
            return Ok(());
        };
        let (chain, private_key) = (chain(certificate)?, private_key(key)?);

        // We can't check the key without a crypto provider. The first connection will report that
        // the provider is missing.
        let Some(provider) = available() else {
            return Ok(());
        };

        let pair = CertifiedKey::from_der(chain, private_key, &provider);
        pair.map(drop).map_err(|error| {
            key.wrong(&format!(
                "the client certificate and private key can't be used together: {error}"
            ))
        })
    }
}

fn system_roots() -> RootCertStore {
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    store
}

fn roots(pem: &Pem) -> Result<RootCertStore, LockError> {
    let mut store = RootCertStore::empty();
    for certificate in chain(pem)? {
        store.add(certificate).map_err(|error| {
            pem.wrong(&format!(
                "one of the certificates is not a valid CA certificate: {error}"
            ))
        })?;
    }
    Ok(store)
}

/// Parses all the certificates in `pem`. Fails if there are none, or if the parser skipped any.
fn chain(pem: &Pem) -> Result<Vec<CertificateDer<'static>>, LockError> {
    let text = String::from_utf8_lossy(&pem.text);
    let begun = text
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'))
        .flat_map(|line| line.matches("-----BEGIN CERTIFICATE-----"))
        .count();

    match CertificateDer::pem_slice_iter(&pem.text).collect::<Result<Vec<_>, _>>() {
        Ok(found) if found.len() >= begun.max(1) => Ok(found),
        Ok(_) if begun == 0 => Err(pem.wrong(&format!(
            "found no certificate in PEM format; {}",
            form_of(&text)
        ))),
        _ => Err(pem.wrong(&format!("the PEM data is malformed; {}", form_of(&text)))),
    }
}

fn private_key(pem: &Pem) -> Result<PrivateKeyDer<'static>, LockError> {
    let text = String::from_utf8_lossy(&pem.text);
    if text.contains("ENCRYPTED") {
        return Err(
            pem.wrong("the private key is encrypted; remove its password with `openssl pkey`")
        );
    }

    PrivateKeyDer::from_pem_slice(&pem.text).map_err(|_| {
        pem.wrong(&format!(
            "found no valid private key in PEM format; {}",
            form_of(&text)
        ))
    })
}

/// Returns advice on how to fix invalid PEM data.
fn form_of(text: &str) -> &'static str {
    if text.contains(" -----BEGIN") || text.contains("\t-----BEGIN") {
        "remove the indentation from the PEM lines, which may have been copied from YAML"
    } else if text.contains("----------BEGIN") {
        "a line break is missing between an `END` line and the next `BEGIN` line"
    } else if text.contains("-----BEGIN") {
        "check that the PEM data is complete, and that the certificate and key aren't swapped"
    } else {
        "if the data is encoded as base64, DER or UTF-16, convert it to plain PEM text"
    }
}

/// Verifies a server's certificate as strictly as the [`Trust`] level requires.
#[derive(Debug)]
struct Verifier {
    /// The verifier for the certificate chain, or `None` to accept any certificate.
    authorities: Option<Arc<WebPkiServerVerifier>>,
    trust: Trust,
    algorithms: WebPkiSupportedAlgorithms,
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
        let Some(authorities) = &self.authorities else {
            return Ok(ServerCertVerified::assertion());
        };

        match authorities.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            // rustls checks the name last, so this error means that the chain is valid.
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if self.trust != Trust::AuthorityAndName => Ok(ServerCertVerified::assertion()),
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.trust == Trust::Unchecked {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.trust == Trust::Unchecked {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
