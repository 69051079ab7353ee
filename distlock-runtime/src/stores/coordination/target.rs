//! Where the servers are, and how to log in: `scheme://[user:password@]host[:port],..[/path][?name=value&..]`.

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use percent_encoding::percent_decode_str;

use super::Reply;
use crate::LockError;
use crate::error::invalid;
use crate::store::{Finding, StoreError};
use crate::stores::url::{ENCODE, Url, host_and_port};
use crate::stores::{Certificates, CredentialsProvider};

/// The parameters that name PEM files, as `etcdctl` calls them.
const FILES: [&str; 3] = ["cacert", "cert", "key"];

/// The builder's settings.
pub(crate) struct Settings {
    pub(crate) prefix: String,
    pub(crate) connect_timeout: Duration,
    pub(crate) certificates: Certificates,
    pub(crate) credentials: CredentialsProvider,
}

#[cfg(test)]
impl Default for Settings {
    fn default() -> Settings {
        let (certificates, credentials) = Default::default();
        Settings {
            prefix: crate::stores::PREFIX.to_owned(),
            connect_timeout: Duration::ZERO,
            certificates,
            credentials,
        }
    }
}

/// What a URL says.
pub(crate) struct Parsed {
    /// What stands between the login and the parameters.
    pub(crate) location: String,
    pub(crate) login: Option<(String, String)>,
    pub(crate) parameters: HashMap<String, String>,
}

pub(crate) struct Target {
    /// The name of the product, for messages.
    pub(crate) store: &'static str,
    /// There is at least one.
    pub(crate) hosts: Vec<Host>,
    pub(crate) is_tls: bool,
    pub(crate) connect_timeout: Duration,
    pub(crate) credentials: CredentialsProvider,
    login: Option<(String, String)>,
    files: [Option<String>; 3],
    certificates: Certificates,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) port: u16,
}

impl Parsed {
    /// Splits a URL that may have the `known` parameters, and those for certificates. No error quotes what may be a password.
    pub(crate) fn new(url: &str, known: &[&str]) -> Result<Parsed, LockError> {
        let url = Url::split(url);
        if url.location.contains('@') || url.query.contains('@') {
            return Err(invalid("url", format!("it has an `@` behind its hosts; {ENCODE}")));
        }
        let mut parameters = HashMap::new();
        for parameter in url.parameters() {
            if !known.contains(&parameter.name) && !FILES.contains(&parameter.name) {
                return Err(parameter.unsupported());
            }
            parameters.insert(parameter.name.to_owned(), decoded(parameter.value)?);
        }
        let login = url.credentials.map(|login| login.split_once(':').unwrap_or((login, "")));
        let login =
            login.map(|(user, password)| Ok::<_, LockError>((decoded(user)?, decoded(password)?))).transpose()?;
        Ok(Parsed { location: url.location.to_owned(), login, parameters })
    }
}

pub(crate) fn decoded(text: &str) -> Result<String, LockError> {
    let text = percent_decode_str(text).decode_utf8();
    text.map(String::from).map_err(|_| invalid("url", "a percent-encoded part of it isn't UTF-8"))
}

impl Host {
    /// Reads `host[:port],..`.
    pub(crate) fn list(text: &str, default_port: u16) -> Result<Vec<Host>, LockError> {
        let host = |text: &str| {
            let (name, port) = host_and_port(text.trim());
            let port = port.map_or(Some(default_port), |port| port.parse().ok().filter(|port| *port > 0))?;
            let is_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-:".contains(c));
            is_name.then(|| Host { name: name.to_owned(), port })
        };
        let wrong = || {
            invalid("url", "each server must be `host` or `host:port`, with commas between them, and without a path")
        };
        text.split(',').map(host).collect::<Option<_>>().ok_or_else(wrong)
    }
}

impl Target {
    /// Refuses certificates that TLS wouldn't use, or that can't be used.
    pub(crate) fn new(
        store: &'static str,
        hosts: Vec<Host>,
        is_tls: bool,
        url: &Parsed,
        settings: &Settings,
    ) -> Result<Target, LockError> {
        let files = FILES.map(|name| url.parameters.get(name).cloned());
        let Settings { connect_timeout, certificates, credentials, .. } = settings;
        let (credentials, certificates, login) = (credentials.clone(), certificates.clone(), url.login.clone());
        let connect_timeout = *connect_timeout;
        let target = Target { store, hosts, is_tls, connect_timeout, credentials, login, files, certificates };
        let certificates = target.certificates()?;
        let scheme = store.to_ascii_lowercase();
        let no_tls = |option| Err(invalid(option, format!("the URL asks for no TLS; begin it with `{scheme}s://`")));
        let checked = certificates.option().filter(|_| !is_tls).map_or(Ok(()), no_tls);
        #[cfg(feature = "tls")]
        let checked = checked.and_then(|()| certificates.check());
        checked.map_err(|error| target.in_terms_of_the_url(error))?;
        Ok(target)
    }

    /// Whether a server may check our rights, by a login or a client certificate.
    pub(crate) fn has_identity(&self) -> bool {
        let [_, certificate, _] = &self.files;
        self.login.is_some()
            || self.credentials.0.is_some()
            || certificate.is_some()
            || self.certificates.client.is_some()
    }

    pub(crate) fn transport(&self) -> Finding {
        let fix = format!("turn TLS on at the servers, and write `{}s://`", self.store.to_ascii_lowercase());
        Finding::of_transport(self.is_tls, self.hosts.iter().map(|host| host.name.as_str()), &fix)
    }

    fn in_terms_of_the_url(&self, error: LockError) -> LockError {
        let ([roots, client, _], hint) = (&self.files, "files must be PEM, neither in base64 nor encrypted");
        match error {
            LockError::InvalidOption { option: "root_certificates", reason } if roots.is_some() => {
                invalid("url", format!("`cacert`: {reason} ({hint})"))
            }
            LockError::InvalidOption { option: "client_certificate", reason } if client.is_some() => {
                invalid("url", format!("`cert` and `key`: {reason} ({hint})"))
            }
            error => error,
        }
    }

    /// Explains why no server was connected to. What somebody has to fix says more than a server that is down.
    pub(crate) fn unreachable(&self, mut errors: Vec<StoreError>) -> StoreError {
        if let Some(permanent) = errors.iter().position(|error| !error.is_transient()) {
            return errors.swap_remove(permanent);
        }
        let mut reasons: Vec<_> = errors.iter().take(3).map(StoreError::to_string).collect();
        if errors.len() < self.hosts.len() {
            reasons.push(format!(
                "{self} did not answer within {:?}; a server without a quorum doesn't either",
                self.connect_timeout
            ));
        }
        reasons.sort();
        StoreError::transient(reasons.join("; "))
    }

    /// Reads the files again, since they may have been rotated.
    pub(crate) fn certificates(&self) -> Result<Certificates, LockError> {
        let read = |name: &str, path: &String| {
            std::fs::read(path).map_err(|error| invalid("url", format!("the file of `{name}` can't be read: {error}")))
        };
        let ([roots, certificate, key], mut certificates) = (&self.files, self.certificates.clone());
        if let Some(path) = roots {
            certificates.roots = Some(read("cacert", path)?);
        }
        match (certificate, key) {
            (Some(certificate), Some(key)) => {
                certificates.client = Some((read("cert", certificate)?, read("key", key)?));
            }
            (None, None) => {}
            _ => return Err(invalid("url", "`cert` and `key` belong together, and one of them is missing")),
        }
        Ok(certificates)
    }

    /// The user and the password, from the callback or else from the URL.
    pub(crate) async fn login(&self) -> Reply<Option<(String, String)>> {
        let Some(credentials) = self.credentials.fetch(self.connect_timeout).await? else {
            return Ok(self.login.clone());
        };
        let user = credentials.user.or_else(|| self.login.clone().map(|(user, _)| user));
        let no_user = || StoreError::permanent("neither the URL nor the `credentials` callback names a user");
        Ok(Some((user.ok_or_else(no_user)?, credentials.password)))
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Host { name, port } = self;
        if name.contains(':') { write!(f, "[{name}]:{port}") } else { write!(f, "{name}:{port}") }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts: Vec<_> = self.hosts.iter().map(Host::to_string).collect();
        write!(f, "{} at {}", self.store, hosts.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stores::url::random_password;

    #[test]
    fn hosts_have_a_default_port() {
        let hosts = Host::list("a, b.c:1,[::1]:2,[::2]", 9).unwrap();
        assert_eq!(hosts.iter().map(Host::to_string).collect::<Vec<_>>(), ["a:9", "b.c:1", "[::1]:2", "[::2]:9"]);
        for wrong in ["", "a,", "a:0", "a:b", "a:65536", "a b", "a/b"] {
            assert!(Host::list(wrong, 9).is_err(), "{wrong}");
        }
    }

    #[test]
    fn no_part_of_a_password_is_shown() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..5_000 {
            let url = format!("etcd://me:{}@host:1,other?prefix=a", random_password(&mut random));
            let hosts = Parsed::new(&url, &["prefix"]).and_then(|parsed| Host::list(&parsed.location, 9));
            assert!(!format!("{hosts:?}").contains("zq"), "{url}: {hosts:?}");
        }
    }
}
