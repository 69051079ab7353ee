//! A store's servers and the login for them.
//!
//! Both come from a URL of the form
//! `scheme://[user:password@]host[:port],..[/path][?name=value&..]`.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use super::credentials::CredentialsProvider;
use super::names::Names;
use super::ports::blame_port;
use super::silence::Tolerance;
use super::tls::{Tls, Trust};
use super::url::{ENCODE, Host, Url, decoded};
use crate::base::clock::Time;
use crate::base::erased::sort_by;
use crate::builtin::Result;
use crate::builtin::config::StoreConfig;
use crate::store::{Finding, StoreError};
use crate::types::error::{LockError, invalid};

/// The parts of a URL, with the login and the parameters decoded.
pub(crate) struct Parsed {
    /// The hosts and the path, as they are written.
    pub(crate) location: String,
    /// The user and the password.
    pub(crate) login: Option<(String, String)>,
    pub(crate) parameters: HashMap<String, String>,
}

/// The servers of a store, with the settings for connecting to them.
pub(crate) struct Target {
    /// The name of the product, for messages.
    pub(crate) store: &'static str,
    /// The servers. Never empty.
    pub(crate) hosts: Vec<Host>,
    /// The index of the host to try first in the next attempt, modulo the number of hosts. The
    /// initial value is random, to spread processes across the servers.
    pub(crate) next_host: AtomicUsize,
    pub(crate) tls: Option<Tls>,
    pub(crate) connect_timeout: Duration,
    /// The lock manager's command timeout.
    pub(crate) command_timeout: Duration,
    pub(crate) credentials: CredentialsProvider,
    /// Whether we identify ourselves with a login or a client certificate, so that a server may
    /// check our permissions.
    pub(crate) has_identity: bool,
    pub(crate) names: Names,
    /// Whether the password of the last login ends in a line break.
    has_line_break: AtomicBool,
    /// The user and the password from the URL.
    login: Option<(String, String)>,
}

impl Parsed {
    /// Parses a URL, and rejects any parameter that isn't in `known`. Errors never quote text that
    /// could be a password.
    pub(crate) fn new(url: &str, known: &[&str]) -> Result<Parsed, LockError> {
        let url = Url::split(url);

        if url.location.contains('@') || url.query.contains('@') {
            return Err(invalid(
                "url",
                format!("the URL contains an `@` after the host list; {ENCODE}"),
            ));
        }

        let mut parameters = HashMap::new();
        for parameter in url.parameters() {
            if !known.contains(&parameter.name) {
                return Err(parameter.unsupported());
            }
            parameters.insert(parameter.name.to_owned(), decoded(parameter.value)?);
        }

        let mut login = None;
        if let Some(text) = url.credentials {
            let (user, password) = text.split_once(':').unwrap_or((text, ""));
            login = Some((decoded(user)?, decoded(password)?));
        }

        Ok(Parsed {
            location: url.location.to_owned(),
            login,
            parameters,
        })
    }
}

impl Target {
    /// Creates a target.
    ///
    /// If the URL enables TLS, `tls` lists the ALPN protocols to offer, and both the certificate
    /// and the host name are verified. If `tls` is `None`, configuring a certificate is an error.
    pub(crate) fn new(
        store: &'static str,
        hosts: Vec<Host>,
        tls: Option<&'static [&'static str]>,
        url: &Parsed,
        config: &StoreConfig,
    ) -> Result<Target, LockError> {
        let certificates = &config.certificates;
        if tls.is_none() {
            certificates.none_for(&format!(
                "a certificate is configured, but the URL doesn't enable TLS; use the `{}s://` \
                 scheme",
                store.to_ascii_lowercase()
            ))?;
        }

        let tls = tls
            .map(|protocols| Tls::new(Trust::AuthorityAndName, certificates, protocols))
            .transpose()?;
        Ok(Target::with_tls(store, hosts, tls, url, config))
    }

    /// Creates a target with TLS settings supplied by the caller.
    pub(crate) fn with_tls(
        store: &'static str,
        hosts: Vec<Host>,
        tls: Option<Tls>,
        url: &Parsed,
        config: &StoreConfig,
    ) -> Target {
        Target {
            store,
            next_host: fastrand::usize(..hosts.len()).into(),
            hosts,
            tls,
            connect_timeout: config.connect_timeout(),
            command_timeout: config.command_timeout(),
            credentials: config.credentials.clone(),
            has_identity: url.login.is_some()
                || config.credentials.0.is_some()
                || config.certificates.client.is_some(),
            names: Names::default(),
            has_line_break: false.into(),
            login: url.login.clone(),
        }
    }

    /// Returns the settings that determine how long a new connection can be silent before we
    /// replace it. Call this as soon as the handshake finishes. `begin` is when the handshake
    /// started.
    pub(crate) fn tolerance(&self, begin: Time) -> Tolerance {
        Tolerance {
            command_timeout: self.command_timeout,
            handshake: begin.age(),
        }
    }

    /// Returns the `doctor` finding that reports whether connections are encrypted.
    pub(crate) fn transport(&self) -> Finding {
        let fix = format!(
            "add a TLS port to the servers, and use that port and `{}s://` in the URL",
            self.store.to_ascii_lowercase()
        );
        Finding::of_transport(
            self.tls.is_some(),
            self.hosts.iter().map(|host| host.name.as_str()),
            &fix,
        )
    }

    /// Combines the errors from a failed connection attempt. A permanent error takes precedence,
    /// because it tells the user what to fix.
    pub(crate) fn unreachable(&self, mut errors: Vec<StoreError>) -> StoreError {
        if let Some(permanent) = errors.iter().position(|error| !error.is_transient()) {
            return self.explain_refusal(errors.swap_remove(permanent));
        }

        let mut reasons: Vec<_> = errors.iter().take(3).map(StoreError::to_string).collect();
        // Servers that didn't respond have no entry in `errors`, so add a message for them.
        if errors.len() < self.hosts.len() {
            reasons.push(format!(
                "{self} did not answer within {:?}; check that the servers are reachable and \
                 have a quorum",
                self.connect_timeout
            ));
        }

        sort_by(&mut reasons, Ord::cmp);
        let reasons = reasons.join("; ");
        StoreError::transient(blame_port(self.store, &self.to_string(), reasons))
    }

    /// Adds a hint to a permanent connection error if the password ends in a line break, which is
    /// the likely cause.
    pub(crate) fn explain_refusal(&self, error: StoreError) -> StoreError {
        if error.is_transient() || !self.has_line_break.load(Ordering::Relaxed) {
            return error;
        }

        StoreError::permanent(format!(
            "{error}; the configured password ends in a line break, which you probably need to \
             remove"
        ))
    }

    /// Returns the user and the password, from the `credentials` callback or else from the URL.
    pub(crate) async fn login(&self) -> Result<Option<(String, String)>> {
        let login = self.fetch_login().await?;

        let has_line_break = login
            .as_ref()
            .is_some_and(|(_, password)| password.ends_with(['\r', '\n']));
        self.has_line_break.store(has_line_break, Ordering::Relaxed);
        Ok(login)
    }

    async fn fetch_login(&self) -> Result<Option<(String, String)>> {
        let Some(credentials) = self.credentials.fetch(self.connect_timeout).await? else {
            return Ok(self.login.clone());
        };

        let user = credentials
            .user
            .or_else(|| self.login.clone().map(|(user, _)| user));
        let no_user = || {
            StoreError::permanent(
                "no username was provided; add one to the URL, or return one from the \
                 `credentials` callback",
            )
        };
        Ok(Some((user.ok_or_else(no_user)?, credentials.password)))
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
    use crate::builtin::net::url::random_password;

    #[test]
    fn hosts_have_a_default_port() {
        let hosts = Host::list("a, b.c:1,[::1]:2,[::2]", 9).unwrap();
        assert_eq!(
            hosts.iter().map(Host::to_string).collect::<Vec<_>>(),
            ["a:9", "b.c:1", "[::1]:2", "[::2]:9"]
        );
        for wrong in ["", "a,", "a:0", "a:b", "a:65536", "a b", "a/b"] {
            assert!(Host::list(wrong, 9).is_err(), "{wrong}");
        }
    }

    #[test]
    fn no_part_of_a_password_is_shown() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..5_000 {
            let url = format!(
                "etcd://me:{}@host:1,other?prefix=a",
                random_password(&mut random)
            );
            let hosts =
                Parsed::new(&url, &["prefix"]).and_then(|parsed| Host::list(&parsed.location, 9));
            assert!(!format!("{hosts:?}").contains("zq"), "{url}: {hosts:?}");
        }
    }
}
