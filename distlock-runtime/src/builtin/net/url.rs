//! Splits store URLs into their parts, without ever revealing a password in an error.
//!
//! Passwords are often pasted without percent-encoding, so part of a password may look like a host
//! or a parameter. Errors therefore quote only text that can't belong to a password.

use std::fmt;

use percent_encoding::percent_decode_str;

use crate::types::error::{LockError, invalid};

/// The advice given in an error about a URL that may contain an unencoded password.
pub(crate) const ENCODE: &str =
    "percent-encode special characters in the password (for example, write `@` as `%40`)";

/// The parts of `scheme://credentials@location?query`, still percent-encoded.
pub(crate) struct Url<'a> {
    pub(crate) scheme: &'a str,
    pub(crate) credentials: Option<&'a str>,
    /// The hosts and the path.
    pub(crate) location: &'a str,
    pub(crate) query: &'a str,
}

/// One `name=value` of the query, still percent-encoded.
pub(crate) struct Parameter<'a> {
    pub(crate) name: &'a str,
    pub(crate) value: &'a str,
    /// Whether this could be part of a password, in which case errors must not quote the name.
    may_be_secret: bool,
}

impl<'a> Url<'a> {
    pub(crate) fn split(url: &'a str) -> Url<'a> {
        let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
        let (credentials, rest) = rest.split_at(length_of_credentials(rest));

        // A Windows path may begin with `\\?\`, which doesn't start a query.
        let is_verbatim = [r"\\?\", "//?/"]
            .iter()
            .any(|start| rest.starts_with(start));
        let (location, query) = match rest.match_indices('?').nth(usize::from(is_verbatim)) {
            Some((index, _)) => rest.split_at(index),
            None => (rest, ""),
        };
        let query = query.strip_prefix('?').unwrap_or(query);

        Url {
            scheme,
            credentials: credentials.strip_suffix('@'),
            location,
            query,
        }
    }

    /// Splits the query before the `#service` of a Sentinel URL. In other URLs, `#` may be part of a
    /// password.
    pub(crate) fn query_and_service(&self) -> (&'a str, &'a str) {
        let is_sentinel = self.scheme.to_ascii_lowercase().ends_with("-sentinel");
        match self.query.find('#') {
            Some(end) if is_sentinel => self.query.split_at(end),
            _ => (self.query, ""),
        }
    }

    /// Returns `true` if there is another `@` after the credentials, so that we can't be sure where
    /// the password ends. In that case, messages must not quote any part of the URL.
    pub(crate) fn is_ambiguous(&self) -> bool {
        self.credentials.is_some() && (self.location.contains('@') || self.query.contains('@'))
    }

    pub(crate) fn parameters(&self) -> impl Iterator<Item = Parameter<'a>> + use<'a> {
        let mut may_be_secret = self.is_ambiguous() || self.query.contains('@');
        self.query
            .split('&')
            .filter(|text| !text.is_empty())
            .map(move |text| {
                let (name, value) = text.split_once('=').unwrap_or((text, ""));
                let is_plain = text.contains('=')
                    && name
                        .chars()
                        .all(|c| c.is_ascii_alphabetic() || "_-".contains(c));
                let parameter = Parameter {
                    name,
                    value,
                    may_be_secret: may_be_secret || !is_plain,
                };

                // Treat every parameter after `password=` as secret, because an unencoded `&` in
                // the password looks like the start of another parameter.
                may_be_secret |= text.contains("pass");
                parameter
            })
    }
}

impl Parameter<'_> {
    /// Returns the error for a parameter that the store doesn't know.
    pub(crate) fn unsupported(&self) -> LockError {
        if self.may_be_secret {
            return invalid(
                "url",
                format!(
                    "the URL has an unknown parameter, which may be part of the password; remove \
                     the parameter, or {ENCODE}"
                ),
            );
        }

        // Suggest our equivalent for parameters that other clients use. If the user simply removed
        // one of these, the locks would be stored in the wrong place or TLS would be turned off.
        let fix = match self.name {
            "db" | "database" => "specify the database in the URL's path, after the host",
            "sslaccept" | "tls" => {
                "to enable TLS, use `ssl-mode=VERIFY_IDENTITY` for MySQL, or the store's TLS \
                 scheme, such as `rediss://`"
            }
            "currentSchema" | "search_path" => "use `schema=` to choose a PostgreSQL schema",
            _ => {
                "correct or remove it (the store's page in docs/stores lists the supported \
                 parameters)"
            }
        };
        invalid(
            "url",
            format!(
                "the URL parameter `{:.64}` is not supported; {fix}",
                self.name
            ),
        )
    }
}

/// Removes the parameters listed in `names` from a URL, each of which may appear only once. Returns
/// the remaining URL and the decoded values of the removed parameters.
pub(crate) fn take_parameters<const N: usize>(
    url: &str,
    names: [&str; N],
) -> Result<(String, [Option<String>; N]), LockError> {
    let mut url = url.to_owned();
    let mut values = [const { None }; N];
    for (name, value) in names.into_iter().zip(&mut values) {
        let (rest, mut given) = take_repeated(&url, name)?;
        *value = given.pop();
        if !given.is_empty() {
            return Err(ambiguous(name));
        }
        url = rest;
    }
    Ok((url, values))
}

/// Removes every occurrence of the parameter `name` from a URL. Returns the remaining URL and the
/// decoded values.
pub(crate) fn take_repeated(url: &str, name: &str) -> Result<(String, Vec<String>), LockError> {
    let parts = Url::split(url);
    let before = url.strip_suffix(parts.query).unwrap_or(url);
    let (query, service) = parts.query_and_service();

    let mut values = Vec::new();
    let mut others = Vec::new();
    for text in query.split('&') {
        let (given, value) = text.split_once('=').unwrap_or_default();
        if given != name {
            others.push(text);
            continue;
        }

        // The user may have typed another character instead of `&`. If the extra text became part
        // of a key prefix, the locks would be stored in the wrong place.
        if value.contains(['?', '#', '=']) {
            return Err(ambiguous(name));
        }
        values.push(decoded(value)?);
    }

    let before = if others.is_empty() {
        before.strip_suffix('?').unwrap_or(before)
    } else {
        before
    };
    Ok((format!("{before}{}{service}", others.join("&")), values))
}

fn ambiguous(name: &str) -> LockError {
    let reason = format!(
        "the URL parameter `{name}` is ambiguous; specify it only once, separate parameters with \
         `&`, and percent-encode any `?`, `#` or `=` in its value"
    );
    invalid("url", reason)
}

/// Percent-decodes a part of a URL.
pub(crate) fn decoded(text: &str) -> Result<String, LockError> {
    let text = percent_decode_str(text).decode_utf8();
    text.map(String::from).map_err(|_| {
        invalid(
            "url",
            "a percent-encoded part of the URL is not valid UTF-8",
        )
    })
}

/// A server's name or IP address, and its port. An IPv6 address has no brackets.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) port: u16,
}

impl Host {
    /// Parses `host[:port],..`. Errors never quote a host, because it may be part of a password.
    pub(crate) fn list(text: &str, default_port: u16) -> Result<Vec<Host>, LockError> {
        let host = |(text, number): (&str, usize)| {
            let form =
                "expected a comma-separated list of `host` or `host:port` entries, without a path";
            let wrong = |why| {
                Err(invalid(
                    "url",
                    format!("server {number} in the URL {why}; {form}"),
                ))
            };

            let (name, port) = host_and_port(text.trim());
            match port.map_or(Ok(default_port), str::parse) {
                _ if name.is_empty() => wrong("has no host name"),
                _ if !name
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "._-:".contains(c)) =>
                {
                    wrong("has an invalid host name")
                }
                Ok(port @ 1..) => Ok(Host {
                    name: name.to_ascii_lowercase(),
                    port,
                }),
                _ => wrong("has an invalid port (must be between 1 and 65535)"),
            }
        };
        text.split(',').zip(1..).map(host).collect()
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Host { name, port } = self;
        if name.contains(':') {
            write!(f, "[{name}]:{port}")
        } else {
            write!(f, "{name}:{port}")
        }
    }
}

/// Returns the length of the `user:password@` at the start of `text`, or 0 if there is none.
///
/// As in libpq, a password may contain `/` and `?` before its first `@`. As in sqlx, it may contain
/// several `@` characters.
fn length_of_credentials(text: &str) -> usize {
    let Some((before, after)) = text
        .split_once('@')
        .filter(|(before, _)| !has_query(before))
    else {
        return 0;
    };

    let authority = after.split(['/', '?']).next().unwrap_or_default();
    before.len() + 1 + authority.rfind('@').map_or(0, |at| at + 1)
}

/// Returns `true` if the text before the first `@` looks like hosts and a query
/// (`host:5432/db?user=me`) rather than credentials (`user:pass?word`).
fn has_query(text: &str) -> bool {
    let Some((location, query)) = text.split_once('?') else {
        return false;
    };

    let mut hosts = location.split('/').next().unwrap_or_default().split(',');
    query.contains("password=")
        || query.contains('=')
            && hosts.all(|host| {
                host_and_port(host)
                    .1
                    .is_none_or(|port| port.parse::<u16>().is_ok())
            })
}

/// Splits `host`, `host:port` or `[ipv6]:port`. The port isn't validated.
pub(crate) fn host_and_port(text: &str) -> (&str, Option<&str>) {
    match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, "")) => (host, None),
        Some((host, rest)) => (host, Some(rest.strip_prefix(':').unwrap_or(text))),
        None => text
            .split_once(':')
            .map_or((text, None), |(host, port)| (host, Some(port))),
    }
}

/// Returns a password with many special characters. Each part between them has `zq`, which no
/// message may show.
#[cfg(test)]
pub(crate) fn random_password(random: &mut fastrand::Rng) -> String {
    let specials: Vec<_> = "@@//??##&&==::,,%[] +'\\ä"
        .chars()
        .map(String::from)
        .chain([String::new()])
        .collect();
    (0..random.usize(1..5))
        .flat_map(|_| {
            [
                random.choice(&specials).unwrap(),
                "zq",
                random.choice(&specials).unwrap(),
            ]
        })
        .collect()
}
