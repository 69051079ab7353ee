//! Reads URLs, with the parameters that `psql` and other clients know.

use std::str::FromStr;

use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::Host;
use tokio_postgres_rustls::MakeRustlsConnect;

use super::tls::{Trust, connector};
use crate::LockError;
use crate::error::invalid;
use crate::stores::certificates::Certificates;

/// Reads whom to connect to, and how to encrypt that.
pub(super) fn read(url: &str, certificates: &Certificates) -> Result<(Config, MakeRustlsConnect), LockError> {
    let (start, query) = url.split_once('?').unwrap_or((url, ""));
    let (mut certificates, mut mode) = (certificates.clone(), None);
    let mut client = (None, None);
    let mut others = Vec::new();
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        match name {
            "sslmode" => mode = Some(value),
            "sslrootcert" => certificates.roots = Some(file("sslrootcert", value)?),
            "sslcert" => client.0 = Some(file("sslcert", value)?),
            "sslkey" => client.1 = Some(file("sslkey", value)?),
            _ => others.push(parameter),
        }
    }
    match client {
        (Some(certificate), Some(key)) => certificates.client = Some((certificate, key)),
        (None, None) => {}
        _ => return Err(invalid("url", "`sslcert` and `sslkey` belong together, and one of them is missing")),
    }
    // The modes that check more are ours.
    let has_certificates = certificates.option().is_some();
    let (known, trust) = match mode.unwrap_or(if has_certificates { "require" } else { "prefer" }) {
        "disable" => ("disable", Trust::Anybody),
        "allow" | "prefer" if certificates.roots.is_none() => ("prefer", Trust::Anybody),
        "allow" | "prefer" => ("prefer", Trust::Authority),
        "require" if certificates.roots.is_none() => ("require", Trust::Anybody),
        "require" | "verify-ca" => ("require", Trust::Authority),
        "verify-full" => ("require", Trust::AuthorityAndName),
        _ => {
            let modes = "`disable`, `prefer`, `require`, `verify-ca` or `verify-full`";
            return Err(invalid("url", format!("its `sslmode` must be {modes}")));
        }
    };
    if known == "disable" {
        certificates.none_for("the URL has `sslmode=disable`")?;
    }
    let mode = format!("sslmode={known}");
    others.push(&mode);
    let mut config = Config::from_str(&format!("{start}?{}", others.join("&"))).map_err(|error| {
        let form = "it has the form `postgres://[user:password@]host[:port][/database]`";
        let cause = std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);
        invalid("url", format!("{form}, and can't be read otherwise: {cause}"))
    })?;
    if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
        config.host("localhost");
    }
    if config.get_application_name().is_none() {
        config.application_name("distlock");
    }
    Ok((config, connector(trust, &certificates)?))
}

/// The hosts with their ports, as an error names them.
pub(super) fn hosts(config: &Config) -> Vec<(Host, u16)> {
    let port = |place: usize| config.get_ports().get(place).or(config.get_ports().first()).copied().unwrap_or(5432);
    let addresses = config.get_hostaddrs().iter().map(|address| Host::Tcp(address.to_string()));
    let hosts: Vec<Host> =
        if config.get_hostaddrs().is_empty() { config.get_hosts().to_vec() } else { addresses.collect() };
    hosts.into_iter().enumerate().map(|(place, host)| (host, port(place))).collect()
}

fn file(parameter: &str, path: &str) -> Result<Vec<u8>, LockError> {
    let path = percent_decode_str(path).decode_utf8_lossy();
    std::fs::read(&*path).map_err(|error| invalid("url", format!("the file of `{parameter}` can't be read: {error}")))
}
