//! Splits the URLs of all stores. Passwords are often pasted without percent-encoding, so a part of one may look like something else.

use crate::LockError;
use crate::error::invalid;

pub(super) const ENCODE: &str = "percent-encode special characters in the password, such as `@` as `%40`";

/// The parts of `scheme://credentials@location?query`, as they are written.
pub(super) struct Url<'a> {
    pub(super) scheme: &'a str,
    pub(super) credentials: Option<&'a str>,
    /// The hosts and the path.
    pub(super) location: &'a str,
    pub(super) query: &'a str,
}

pub(super) struct Parameter<'a> {
    pub(super) name: &'a str,
    pub(super) value: &'a str,
    may_be_secret: bool,
}

/// Removes the white space and the quotes that come along from files and terminals.
pub(crate) fn unquoted(url: &str) -> &str {
    let url = url.trim_start_matches('\u{feff}').trim();
    ['"', '\''].into_iter().find_map(|quote| url.strip_prefix(quote)?.strip_suffix(quote)).map_or(url, str::trim)
}

impl<'a> Url<'a> {
    pub(super) fn split(url: &'a str) -> Url<'a> {
        let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
        let (credentials, rest) = rest.split_at(length_of_credentials(rest));
        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        Url { scheme, credentials: credentials.strip_suffix('@'), location, query }
    }

    /// Whether a later `@` may be the real end of the password. Then no message may quote anything.
    pub(super) fn is_ambiguous(&self) -> bool {
        self.credentials.is_some() && (self.location.contains('@') || self.query.contains('@'))
    }

    pub(super) fn parameters(&self) -> impl Iterator<Item = Parameter<'a>> + use<'a> {
        let mut may_be_secret = self.is_ambiguous() || self.query.contains('@');
        self.query.split('&').filter(|text| !text.is_empty()).map(move |text| {
            let (name, value) = text.split_once('=').unwrap_or((text, ""));
            let is_plain = text.contains('=') && name.chars().all(|c| c.is_ascii_alphabetic() || "_-".contains(c));
            let parameter = Parameter { name, value, may_be_secret: may_be_secret || !is_plain };
            // A password's `&` looks like the start of a parameter.
            may_be_secret |= name.contains("pass");
            parameter
        })
    }
}

impl Parameter<'_> {
    pub(super) fn unsupported(&self) -> LockError {
        if self.may_be_secret {
            return invalid("url", format!("it has an unknown parameter; remove it, or {ENCODE}"));
        }
        // Without these, the locks would be elsewhere.
        let fix = match self.name {
            "db" | "database" => "write the database into the path, after the host",
            "currentSchema" | "search_path" => "write `schema=` for PostgreSQL",
            _ => "correct or remove it, see the store's page in docs/stores",
        };
        invalid("url", format!("its parameter `{:.64}` is not supported; {fix}", self.name))
    }
}

/// Includes the `@`. A password may have `/` and `?` before its first `@`, as for libpq, and several `@`, as for sqlx.
fn length_of_credentials(text: &str) -> usize {
    let Some((before, after)) = text.split_once('@').filter(|(before, _)| !has_query(before)) else { return 0 };
    let authority = after.split(['/', '?']).next().unwrap_or_default();
    before.len() + 1 + authority.rfind('@').map_or(0, |at| at + 1)
}

/// Tells `host:5432/db?user=me` from `user:pass?word`.
fn has_query(text: &str) -> bool {
    let Some((location, query)) = text.split_once('?') else { return false };
    let mut hosts = location.split('/').next().unwrap_or_default().split(',');
    query.contains("password=")
        || query.contains('=') && hosts.all(|host| host_and_port(host).1.is_none_or(|port| port.parse::<u16>().is_ok()))
}

pub(super) fn host_and_port(text: &str) -> (&str, Option<&str>) {
    match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, "")) => (host, None),
        Some((host, rest)) => (host, Some(rest.strip_prefix(':').unwrap_or(text))),
        None => text.split_once(':').map_or((text, None), |(host, port)| (host, Some(port))),
    }
}

/// A password with many special characters. Each part between them has `zq`, which no message may show.
#[cfg(test)]
pub(super) fn random_password(random: &mut fastrand::Rng) -> String {
    let specials: Vec<_> = "@@//??##&&==::,,%[] +'\\ä".chars().map(String::from).chain([String::new()]).collect();
    (0..random.usize(1..5))
        .flat_map(|_| [random.choice(&specials).unwrap(), "zq", random.choice(&specials).unwrap()])
        .collect()
}
