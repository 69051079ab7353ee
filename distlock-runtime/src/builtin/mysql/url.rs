//! Parses MySQL URLs in the formats used by sqlx, `mysql_async`, Diesel and Connector/J.

use std::collections::HashMap;

use crate::LockError;
use crate::builtin::config::StoreConfig;
use crate::builtin::net::certificates::{Certificates, Pem};
use crate::builtin::net::target::{Parsed, Target};
use crate::builtin::net::tls::{Tls, Trust};
use crate::builtin::net::url::{Host, Url, decoded};
use crate::types::error::invalid;

/// The parameters that have an effect, in lower case and without `-` and `_`.
const USED: &str = "user password socket unixsocket sslmode ssl usessl requiressl verifyca \
    verifyidentity verifyservercertificate sslca sslcert sslkey";

/// The parameters that are ignored, because they tune the application's own connections.
const IGNORED: &str = "charset collation encoding timezone loc localinfile statementcachecapacity \
    stmtcachesize poolmin poolmax connectionlimit pooltimeout connecttimeout connttl absconnttl \
    absconnttljitter inactiveconnectionttl ttlcheckinterval prefersocket tcpnodelay tcpkeepalive \
    compression clientfoundrows maxallowedpacket waittimeout resetconnection secureauth \
    enablecleartextplugin reconnect characterencoding useunicode servertimezone connectiontimezone \
    parsetime autoreconnect allowpublickeyretrieval";

/// Substrings that make a parameter too important to ignore. Connector/J has about 200 other
/// parameters, all in camel case, which are ignored unless their name contains one of these.
const NEVER_IGNORED: &str = "ssl tls cert verify trust keystore cipher password prefix dbname \
    skipcheck";

/// A parsed URL.
pub(super) struct Address {
    pub(super) target: Target,
    /// The path of a Unix socket, which replaces the hosts.
    pub(super) socket: Option<String>,
    pub(super) database: String,
    /// Whether a server without TLS is accepted.
    pub(super) is_tls_optional: bool,
}

/// Parses and validates the configuration's URL.
pub(super) fn read(config: &StoreConfig) -> Result<Address, LockError> {
    let is_known = |name: &&str| {
        let is_camel_case =
            name.starts_with(char::is_lowercase) && name.contains(char::is_uppercase);
        is_listed(name)
            || is_camel_case
                && !NEVER_IGNORED
                    .split(' ')
                    .any(|part| plain(name).contains(part))
    };

    let known: Vec<_> = Url::split(config.url())
        .parameters()
        .map(|parameter| parameter.name)
        .filter(is_known)
        .collect();
    let mut url = Parsed::new(config.url(), &known)?;
    let parameters = by_plain_name(url.parameters.drain())?;

    let (user, password) = url.login.take().unzip();
    let password = parameters
        .get("password")
        .cloned()
        .or(password)
        .unwrap_or_default();
    url.login = parameters
        .get("user")
        .cloned()
        .or(user)
        .map(|user| (user, password));

    let socket = parameters
        .get("socket")
        .or(parameters.get("unixsocket"))
        .cloned();
    let (hosts, database) = url.location.split_once('/').unwrap_or((&url.location, ""));
    let hosts = Host::list(
        if hosts.is_empty() && socket.is_some() {
            "localhost"
        } else {
            hosts
        },
        3306,
    )?;

    let database = decoded(database.trim_end_matches('/'))?;
    if database.is_empty() {
        return Err(invalid(
            "url",
            "the URL doesn't specify a database; use `mysql://user:password@host/database`",
        ));
    }

    let (tls, is_tls_optional) = tls(&parameters, config)?;
    if socket.is_some() && !is_tls_optional {
        return Err(invalid(
            "url",
            "TLS is not supported over a Unix socket; remove either the socket or the TLS settings",
        ));
    }

    // `PREFERRED` isn't a choice, because anyone on the network can make it fall back to clear text.
    let stated = parameters.get("sslmode").map(|name| SslMode::parse(name));
    let is_stated = stated
        .transpose()?
        .is_some_and(|it| it != SslMode::Preferred);
    let is_verified = tls.as_ref().is_some_and(|it| it.trust != Trust::Anybody);
    if !is_stated && !is_verified && socket.is_none() {
        let names = hosts.iter().map(|host| host.name.as_str());
        let modes = [
            "ssl-mode=VERIFY_IDENTITY",
            "ssl-mode=REQUIRED",
            "ssl-mode=DISABLED",
        ];
        config.credentials.require_local(names, modes)?;
    }

    Ok(Address {
        target: Target::with_tls("MySQL", hosts, tls, &url, config),
        socket,
        database,
        is_tls_optional,
    })
}

/// Returns whether a parameter is in [`USED`] or [`IGNORED`].
fn is_listed(name: &str) -> bool {
    let name = plain(name);
    USED.split(' ')
        .chain(IGNORED.split(' '))
        .any(|listed| listed == name)
}

/// Returns a parameter's name in lower case, and without `-` and `_`.
fn plain(name: &str) -> String {
    name.to_ascii_lowercase().replace(['-', '_'], "")
}

/// Returns the supported parameters, keyed by their normalized names. Fails if two spellings of the
/// same parameter have different values.
fn by_plain_name(
    parameters: impl Iterator<Item = (String, String)>,
) -> Result<HashMap<String, String>, LockError> {
    let mut values = HashMap::new();
    for (name, value) in parameters {
        let Some(name) = USED.split(' ').find(|used| *used == plain(&name)) else {
            continue;
        };

        if let Some(other) = values.insert(name.to_owned(), value.clone())
            && !other.eq_ignore_ascii_case(&value)
        {
            let text = format!(
                "the URL has two spellings of `{name}` with different values; remove one of them"
            );
            return Err(invalid("url", text));
        }
    }
    Ok(values)
}

/// Returns the TLS settings, and whether TLS is optional.
///
/// As with the `mysql` client, TLS is preferred by default, and the server is verified if the URL
/// names a certificate authority.
fn tls(
    parameters: &HashMap<String, String>,
    config: &StoreConfig,
) -> Result<(Option<Tls>, bool), LockError> {
    let certificates = certificates(parameters, config)?;

    // `name` takes precedence over `alias`, but it is an error for `name` to turn off a protection
    // that `alias` turns on.
    let flag_or_alias = |name, alias| match (flag(parameters, name)?, flag(parameters, alias)?) {
        (Some(false), Some(true)) => Err(contradiction()),
        (one, other) => Ok(one.or(other)),
    };
    let uses = flag_or_alias("ssl", "usessl")?;
    let requires = flag(parameters, "requiressl")? == Some(true);
    let verifies = flag_or_alias("verifyca", "verifyservercertificate")?;
    let checks_name = flag(parameters, "verifyidentity")?;

    // If `ssl-mode` isn't set, derive the mode from the flags that other clients use in their URLs.
    let default = match (verifies.or(checks_name), uses) {
        (Some(true), _) => SslMode::VerifyIdentity,
        // `require_ssl` implies certificate verification in `mysql_async`, but not in Connector/J.
        // This URL doesn't have Connector/J's `useSSL` parameter, so interpret it as `mysql_async`
        // would.
        (None, None) if requires => SslMode::VerifyIdentity,
        _ if requires || uses == Some(true) => SslMode::Required,
        (_, Some(false)) => SslMode::Disabled,
        _ => SslMode::Preferred,
    };
    let mode = match parameters.get("sslmode") {
        Some(name) => SslMode::parse(name)?,
        None => default,
    };

    let trust = match mode {
        SslMode::Disabled => None,
        SslMode::Preferred | SslMode::Required if certificates.roots.is_none() => {
            Some(Trust::Anybody)
        }
        SslMode::Preferred | SslMode::Required | SslMode::VerifyIdentity => {
            Some(Trust::AuthorityAndName)
        }
    };

    let is_verified = trust == Some(Trust::AuthorityAndName);
    let is_off = trust.is_none();
    let disagrees_on_use = is_off && requires || uses == Some(is_off);
    let disagrees_on_verification = [verifies, checks_name].contains(&Some(!is_verified));
    if disagrees_on_use || disagrees_on_verification {
        return Err(contradiction());
    }

    if checks_name == Some(false) && verifies.is_none() {
        return Err(invalid(
            "url",
            "distlock can't verify the server's certificate without also verifying the host name; \
             remove `verify_identity`",
        ));
    }

    let Some(trust) = trust else {
        certificates.none_for("certificates require TLS, but the URL turns TLS off")?;
        return Ok((None, true));
    };
    let is_optional = mode == SslMode::Preferred && !requires && certificates.option().is_none();
    Ok((Some(Tls::new(trust, &certificates, &[])?), is_optional))
}

/// Returns the builder's certificates, overridden by any that the URL specifies.
fn certificates(
    parameters: &HashMap<String, String>,
    config: &StoreConfig,
) -> Result<Certificates, LockError> {
    let mut certificates = config.certificates.clone();
    if let Some(path) = parameters.get("sslca") {
        certificates.roots = Some(Pem::file("url", "ssl-ca", path));
    }
    match (parameters.get("sslcert"), parameters.get("sslkey")) {
        (Some(certificate), Some(key)) => {
            certificates.client = Some((
                Pem::file("url", "ssl-cert", certificate),
                Pem::file("url", "ssl-key", key),
            ));
        }
        (None, None) => {}
        _ => {
            return Err(invalid(
                "url",
                "`ssl-cert` and `ssl-key` must be set together, but one of them is missing",
            ));
        }
    }

    Ok(certificates)
}

/// Reads a boolean parameter for TLS.
fn flag(parameters: &HashMap<String, String>, name: &str) -> Result<Option<bool>, LockError> {
    match parameters
        .get(name)
        .map(|value| value.to_ascii_lowercase())
        .as_deref()
    {
        None => Ok(None),
        Some("true" | "1") => Ok(Some(true)),
        Some("false" | "0") => Ok(Some(false)),
        Some(_) => Err(invalid(
            "url",
            "TLS flags such as `ssl`, `require_ssl` and `verify_ca` must be `true` or `false`; to \
             choose a TLS mode, use `ssl-mode`",
        )),
    }
}

fn contradiction() -> LockError {
    let text = "the URL's TLS parameters contradict each other; use only `ssl-mode`";
    invalid("url", text)
}

/// The URL's `ssl-mode`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SslMode {
    Disabled,
    Preferred,
    Required,
    VerifyIdentity,
}

impl SslMode {
    fn parse(name: &str) -> Result<SslMode, LockError> {
        match name.to_ascii_lowercase().replace('-', "_").as_str() {
            "disabled" | "disable" => Ok(SslMode::Disabled),
            "preferred" => Ok(SslMode::Preferred),
            "required" => Ok(SslMode::Required),
            // Treat `verify_ca` like the stricter modes, because the driver can't verify the
            // certificate authority without also verifying the host name.
            "verify_ca" | "verify_identity" | "verify_full" => Ok(SslMode::VerifyIdentity),
            _ => {
                let modes = "`DISABLED`, `PREFERRED`, `REQUIRED`, `VERIFY_CA` or `VERIFY_IDENTITY`";
                Err(invalid("url", format!("`ssl-mode` must be {modes}")))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builtin::net::url::random_password;

    fn summary(url: &str) -> String {
        match StoreConfig::of(url).and_then(|config| read(&config)) {
            Ok(Address {
                target,
                database,
                is_tls_optional,
                ..
            }) => {
                format!(
                    "{target} {database} {:?} {is_tls_optional}",
                    target.tls.as_ref().map(|tls| tls.trust)
                )
            }
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn common_url_forms_are_parsed() {
        for (url, expected) in [
            ("mysql://u:p@a/shop", "a:3306 shop Some(Anybody) true"),
            (
                "mariadb://a:1,b/my%20shop/?charset=utf8mb4&pool_max=9",
                "a:1,b:3306 my shop Some(Anybody) true",
            ),
            ("mysql://a/shop?ssl-mode=REQUIRED", "Some(Anybody) false"),
            (
                "mysql://a/shop?sslMode=VERIFY_CA",
                "Some(AuthorityAndName) false",
            ),
            (
                "mysql://a/shop?require_ssl=true",
                "Some(AuthorityAndName) false",
            ),
            (
                "mysql://a/shop?useSSL=false&serverTimezone=UTC",
                "None true",
            ),
            (
                "mysql://u@/shop?socket=/run/mysqld.sock",
                "localhost:3306 shop",
            ),
            (
                "mysql://a/shop?rewriteBatchedStatements=true&connectTimeout=9&reset_connection=false&local_infile=0",
                "shop",
            ),
            (
                "mysql://a/shop?verifyServerCertificate=true",
                "Some(AuthorityAndName) false",
            ),
            (
                "mysql://a/shop?useSSL=true&requireSSL=true",
                "Some(Anybody) false",
            ),
            (
                "mysql://a/shop?require_ssl=true&verify_ca=false&verify_identity=false",
                "Some(Anybody) false",
            ),
            (
                "mysql://a/shop?useSSL=false&verifyServerCertificate=false",
                "None true",
            ),
            (
                "mysql://a/shop?ssl-mode=PREFERRED&require_ssl=true",
                "Some(Anybody) false",
            ),
            (
                "mysql://a/shop?require_ssl=true&verify_identity=false",
                "without also verifying the host name",
            ),
            (
                "mysql://a/shop?ssl-mode=REQUIRED&verifyServerCertificate=true",
                "contradict",
            ),
            (
                "mysql://a/shop?ssl-mode=VERIFY_CA&verify_identity=false",
                "contradict",
            ),
            ("mysql://a/shop?useSSL=false&requireSSL=true", "contradict"),
            (
                "mysql://a/shop?socket=/s&ssl-mode=REQUIRED",
                "not supported over a Unix socket",
            ),
            (
                "mysql://a/shop?trustCertificateKeyStoreUrl=a",
                "is not supported",
            ),
            ("mysql://a", "doesn't specify a database"),
            (
                "mysql://a/shop?sslmod=required",
                "`sslmod` is not supported",
            ),
            ("mysql://a/shop?ssl-mode=yes", "`VERIFY_CA`"),
            ("mysql://a/shop?ssl=yes", "`true` or `false`"),
            (
                "mysql://a/shop?ssl-mode=disabled&ssl-ca=Cargo.toml",
                "turns TLS off",
            ),
            (
                "mysql://a/shop?ssl-ca=/missing",
                "failed to read the file `/missing`",
            ),
        ] {
            assert!(summary(url).contains(expected), "{url}: {}", summary(url));
        }
    }

    #[test]
    fn an_alternative_option_spelling_never_turns_tls_off() {
        for (url, expected) in [
            ("mysql://a/shop?ssl=false&useSSL=true", "contradict"),
            ("mysql://a/shop?ssl=1&useSSL=true", "Some(Anybody) false"),
            ("mysql://a/shop?ssl=1&useSSL=false", "Some(Anybody) false"),
            (
                "mysql://a/shop?verify_ca=true&verifyServerCertificate=false",
                "Some(AuthorityAndName) false",
            ),
            (
                "mysql://a/shop?verify_ca=false&verifyServerCertificate=true",
                "contradict",
            ),
            (
                "mysql://a/shop?ssl-mode=VERIFY_CA&sslMode=DISABLED",
                "two spellings of `sslmode`",
            ),
            (
                "mysql://a/shop?ssl-mode=required&sslMode=REQUIRED",
                "Some(Anybody) false",
            ),
            (
                "mysql://a/shop?connect_timeout=9&connectTimeout=9000",
                "shop",
            ),
        ] {
            assert!(summary(url).contains(expected), "{url}: {}", summary(url));
        }
    }

    #[test]
    fn a_password_after_a_wrong_separator_is_not_shown() {
        for url in [
            "mysql://h/d?ssl-ca=ca.pem?password=zq",
            "mysql://h/d?charset=a?password=a&zq=1",
        ] {
            assert!(!summary(url).contains("zq"), "{url}: {}", summary(url));
        }
    }

    #[test]
    fn no_part_of_a_password_is_shown() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..2_000 {
            let url = format!("mysql://me:{}@host/shop", random_password(&mut random));
            assert!(!summary(&url).contains("zq"), "{url}: {}", summary(&url));
        }
    }
}
