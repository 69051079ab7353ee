//! Derives the TLS settings from `sslmode` and the certificates.

use tokio_postgres::config::SslMode;

use super::url::{Parameters, bad};
use crate::LockError;
use crate::builtin::net::certificates::{Certificates, Pem};
use crate::builtin::net::tls::{Tls, Trust};
use crate::types::error::invalid;

/// Returns the driver's TLS mode, and our TLS settings. Certificate files in the URL take
/// precedence over the builder's `certificates`.
pub(crate) fn tls(
    parameters: &Parameters,
    certificates: &Certificates,
) -> Result<(SslMode, Tls), LockError> {
    let requested = requested_mode(parameters, certificates)?;
    let mode = match requested {
        RequestedMode::Disable => SslMode::Disable,
        RequestedMode::Prefer => SslMode::Prefer,
        RequestedMode::Require | RequestedMode::VerifyCa | RequestedMode::VerifyFull => {
            SslMode::Require
        }
    };

    let Files { root, client } = Files::named_by(parameters, certificates, mode)?;

    let is_system = root == Some("system");
    if is_system && mode != SslMode::Require {
        return Err(bad(
            "sslmode",
            "`verify-full` when `sslrootcert=system` is set",
        ));
    }

    let has_roots = root.is_some() || certificates.roots.is_some();
    // A public authority issues certificates to anyone, so its signature proves nothing unless we
    // also check the host name.
    let trust = if is_system
        || requested == RequestedMode::VerifyFull
        || requested == RequestedMode::VerifyCa && !has_roots
    {
        Trust::AuthorityAndName
    } else if has_roots {
        Trust::Authority
    } else {
        Trust::Anybody
    };

    let mut certificates = certificates.clone();
    if let Some(path) = root {
        certificates.roots = (!is_system).then(|| Pem::file("url", "sslrootcert", path));
    }
    if let Some((certificate, key)) = client {
        certificates.client = Some((
            Pem::file("url", "sslcert", certificate),
            Pem::file("url", "sslkey", key),
        ));
    }

    if mode == SslMode::Disable {
        certificates.none_for("certificates require TLS, but the URL has `sslmode=disable`")?;
    }

    // `sslnegotiation=direct` needs this ALPN protocol.
    let tls = Tls::new(trust, &certificates, &["postgresql"])?;

    // Report invalid certificates now, rather than at the first connect.
    let is_socket = parameters
        .get("host")
        .is_some_and(|host| host.starts_with('/'));
    if mode == SslMode::Require && !is_socket {
        // TLS will definitely be used, so install the crypto provider now, even if the store
        // doesn't connect until later.
        tls.config()?;
    } else {
        tls.check()?;
    }

    Ok((mode, tls))
}

/// Returns whether the server is always verified, or the user has stated a mode that does without.
/// `prefer` is neither, because anyone on the network can make it fall back to clear text.
pub(super) fn is_deliberate(parameters: &Parameters, mode: SslMode, tls: &Tls) -> bool {
    let is_stated = stated_mode(parameters).is_ok_and(|it| it != RequestedMode::Prefer);
    mode != SslMode::Prefer && (is_stated || tls.trust != Trust::Anybody)
}

/// The certificate paths given in the URL or the environment.
struct Files<'a> {
    root: Option<&'a str>,
    /// The client's certificate and its key.
    client: Option<(&'a str, &'a str)>,
}

impl<'a> Files<'a> {
    fn named_by(
        parameters: &'a Parameters,
        certificates: &Certificates,
        mode: SslMode,
    ) -> Result<Files<'a>, LockError> {
        // Use a certificate path from the environment only if TLS is required and the builder
        // doesn't supply that certificate.
        let file = |name, may_default| {
            if may_default {
                parameters.get(name)
            } else {
                parameters.in_url(name)
            }
        };
        let root = file(
            "sslrootcert",
            mode == SslMode::Require && certificates.roots.is_none(),
        );

        let client = match ["sslcert", "sslkey"].map(|name| {
            file(
                name,
                mode == SslMode::Require && certificates.client.is_none(),
            )
        }) {
            [Some(certificate), Some(key)] => Some((certificate, key)),
            _ if parameters
                .in_url("sslcert")
                .or(parameters.in_url("sslkey"))
                .is_none() =>
            {
                None
            }
            _ => {
                return Err(invalid(
                    "url",
                    "`sslcert` and `sslkey` must be set together, but one of them is missing",
                ));
            }
        };

        Ok(Files { root, client })
    }
}

/// A libpq `sslmode`. The driver's [`SslMode`] doesn't include the two modes that verify the
/// server.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestedMode {
    Disable,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

impl RequestedMode {
    fn parse(name: &str) -> Result<RequestedMode, LockError> {
        match name {
            "disable" => Ok(RequestedMode::Disable),
            "allow" | "prefer" => Ok(RequestedMode::Prefer),
            "require" => Ok(RequestedMode::Require),
            "verify-ca" => Ok(RequestedMode::VerifyCa),
            "verify-full" => Ok(RequestedMode::VerifyFull),
            _ => Err(bad(
                "sslmode",
                "`disable`, `prefer`, `require`, `verify-ca` or `verify-full`",
            )),
        }
    }
}

fn stated_mode(parameters: &Parameters) -> Result<RequestedMode, LockError> {
    let name = parameters.get("sslmode").unwrap_or("prefer");
    RequestedMode::parse(&name.trim().to_ascii_lowercase())
}

/// Returns the effective `sslmode`.
///
/// `ssl=true` raises the mode to at least `require`. So does configuring certificates, unless the
/// URL sets `sslmode`. `PGSSLMODE` can't lower a mode that was raised in either way. If a raised
/// mode comes with root certificates, it is `verify-full`.
fn requested_mode(
    parameters: &Parameters,
    certificates: &Certificates,
) -> Result<RequestedMode, LockError> {
    let has_ssl = match parameters
        .get("ssl")
        .map(str::to_ascii_lowercase)
        .as_deref()
    {
        Some("true" | "1" | "require") => true,
        Some("false" | "0") | None => false,
        Some(_) => return Err(bad("ssl", "`true` or `false`")),
    };

    let has_certificates = certificates
        .option()
        .or(parameters.in_url("sslrootcert"))
        .or(parameters.in_url("sslcert"))
        .is_some()
        || parameters.get("sslrootcert") == Some("system");
    let is_asked_for = match parameters.in_url("sslmode") {
        Some(_) => has_ssl && parameters.in_url("ssl").is_some(),
        None => has_ssl || has_certificates,
    };

    let has_roots = certificates.roots.is_some() || parameters.get("sslrootcert").is_some();
    match stated_mode(parameters)? {
        RequestedMode::Disable | RequestedMode::Prefer if is_asked_for && has_roots => {
            Ok(RequestedMode::VerifyFull)
        }
        RequestedMode::Disable | RequestedMode::Prefer if is_asked_for => {
            Ok(RequestedMode::Require)
        }
        mode => Ok(mode),
    }
}
