//! Parses a URL and the `PG*` environment variables into libpq's connection parameters.
//!
//! Errors never quote a value, because it might be a password.

#[cfg(test)]
mod tests;

use std::collections::HashMap;

use percent_encoding::percent_decode_str;

use crate::LockError;
use crate::builtin::net::url::{Parameter, Url, host_and_port};
use crate::types::error::invalid;

/// The supported parameters, each with its environment variable and alternative spellings.
const HONOURED: &[(&str, Option<&str>, &[&str])] = &[
    ("host", Some("PGHOST"), &[]),
    ("hostaddr", Some("PGHOSTADDR"), &[]),
    ("port", Some("PGPORT"), &[]),
    ("user", Some("PGUSER"), &[]),
    ("password", Some("PGPASSWORD"), &[]),
    ("dbname", Some("PGDATABASE"), &[]),
    ("schema", None, &[]),
    ("options", Some("PGOPTIONS"), &[]),
    ("application_name", Some("PGAPPNAME"), &[]),
    ("connect_timeout", Some("PGCONNECT_TIMEOUT"), &[]),
    ("sslmode", Some("PGSSLMODE"), &["ssl-mode"]),
    ("ssl", Some("PGREQUIRESSL"), &["requiressl"]),
    (
        "sslrootcert",
        Some("PGSSLROOTCERT"),
        &["ssl-root-cert", "ssl-ca"],
    ),
    ("sslcert", Some("PGSSLCERT"), &["ssl-cert"]),
    ("sslkey", Some("PGSSLKEY"), &["ssl-key"]),
    ("sslnegotiation", Some("PGSSLNEGOTIATION"), &[]),
    ("channel_binding", Some("PGCHANNELBINDING"), &[]),
    ("gssencmode", Some("PGGSSENCMODE"), &[]),
];

/// The parameters that are accepted but ignored. They either configure other clients, or control
/// something that distlock handles itself: finding the primary, detecting poolers and timing out
/// requests.
const HARMLESS: &[&str] = &[
    "client_encoding",
    "connection_limit",
    "fallback_application_name",
    "keepalives",
    "keepalives_count",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_retries",
    "load_balance_hosts",
    "pgbouncer",
    "pool_max_conns",
    "pool_min_conns",
    "pool_timeout",
    "socket_timeout",
    "sslcompression",
    "sslsni",
    "statement-cache-capacity",
    "statement_cache_size",
    "supa",
    "target_session_attrs",
    "tcp_user_timeout",
];

/// The connection parameters, keyed by their libpq names.
#[derive(Default)]
pub(crate) struct Parameters {
    /// The URL's values, percent-decoded. They are bytes, because a password needn't be UTF-8.
    from_url: HashMap<&'static str, Vec<u8>>,
    from_env: HashMap<&'static str, String>,
    /// See [`Url::is_ambiguous`].
    pub(crate) is_ambiguous: bool,
}

impl Parameters {
    /// Parses a URL, and calls `variable` to read environment variables. The query string takes
    /// precedence over the rest of the URL, which takes precedence over the environment.
    pub(crate) fn read(
        url: &str,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Parameters, LockError> {
        let url = Url::split(url);
        let mut read = Parameters {
            is_ambiguous: url.is_ambiguous(),
            ..Parameters::default()
        };
        for parameter in url.parameters() {
            read.add(&parameter)?;
        }

        let credentials = url.credentials.unwrap_or_default();
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        let (hosts, database) = url.location.split_once('/').unwrap_or((url.location, ""));
        if database.contains("://") {
            // Reject the name here, because the server would quote it in an error, including any
            // password in the second URL.
            let reason = "found a second URL where the database name should be; to list several \
                hosts, use `postgres://user@host1,host2/database`";
            return Err(invalid("url", reason));
        }

        let (hosts, ports): (Vec<_>, Vec<_>) = hosts
            .split(',')
            .map(host_and_port)
            .map(|(host, port)| (host, port.unwrap_or_default()))
            .unzip();

        for (name, value) in [
            ("user", user),
            ("password", password),
            ("host", &hosts.join(",")),
            ("port", &ports.join(",")),
            ("dbname", database),
        ] {
            read.from_url
                .entry(name)
                .or_insert_with(|| percent_decode_str(value).collect());
        }

        // An empty value is treated as unset, except in TLS parameters.
        read.from_url.retain(|name, value| {
            !value.is_empty() || name.starts_with("ssl") || *name == "channel_binding"
        });
        if let Some((name, _)) = read.from_url.iter().find(|(name, value)| {
            value.contains(&0) || **name != "password" && str::from_utf8(value).is_err()
        }) {
            return Err(bad(name, "valid UTF-8 without NUL characters"));
        }

        let variables = HONOURED
            .iter()
            .filter_map(|(name, known, _)| Some((*name, variable((*known)?)?)));
        read.from_env = variables.filter(|(_, value)| !value.is_empty()).collect();
        // Ignore `PGHOSTADDR` if the URL names a host, because it would redirect that host to
        // another address.
        if read.in_url("host").is_some() {
            read.from_env.remove("hostaddr");
        }

        Ok(read)
    }

    /// Adds a parameter of the query string. Fails if it is unknown.
    fn add(&mut self, parameter: &Parameter<'_>) -> Result<(), LockError> {
        let given = percent_decode_str(parameter.name).decode_utf8_lossy();
        let value = percent_decode_str(parameter.value);

        // `options[name]=value` is short for `-c name=value` in `options`.
        if let Some(setting) = given.strip_circumfix("options[", ']') {
            let option = format!("{setting}={}", value.decode_utf8_lossy())
                .replace('\\', r"\\")
                .replace(' ', r"\ ");
            self.append("options", b' ', format!("-c {option}").bytes());
            return Ok(());
        }

        match HONOURED
            .iter()
            .find(|(name, _, others)| *name == given || others.contains(&&*given))
        {
            Some((name @ ("host" | "hostaddr" | "port"), ..)) => self.append(name, b',', value),
            Some(("options", ..)) => self.append("options", b' ', value),
            Some((name, ..)) => {
                self.from_url.insert(name, value.collect());
            }
            None if HARMLESS.contains(&&*given) => {}
            None => return Err(parameter.unsupported()),
        }
        Ok(())
    }

    /// Appends a value to a parameter that is a list.
    fn append(&mut self, name: &'static str, separator: u8, value: impl Iterator<Item = u8>) {
        self.from_url
            .entry(name)
            .and_modify(|list| list.push(separator))
            .or_default()
            .extend(value);
    }

    /// Returns a parameter from the URL, or else from the environment.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.in_url(name)
            .or_else(|| self.from_env.get(name).map(String::as_str))
    }

    /// Returns a parameter from the URL, ignoring the environment.
    pub(crate) fn in_url(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.from_url.get(name)?).ok()
    }

    pub(crate) fn password(&self) -> Option<&[u8]> {
        self.from_url
            .get("password")
            .map(Vec::as_slice)
            .or_else(|| self.get("password").map(str::as_bytes))
    }
}

/// Returns the error for an invalid value of a parameter.
pub(crate) fn bad(name: &str, expected: &str) -> LockError {
    let variable = HONOURED
        .iter()
        .find(|known| known.0 == name)
        .and_then(|known| known.1);
    let default = variable.map_or_default(|variable| {
        format!(" (check the URL and the `{variable}` environment variable)")
    });
    invalid("url", format!("`{name}` must be {expected}{default}"))
}
