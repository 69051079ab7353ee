//! `Config`, the settings that are parsed from a configuration file or from environment variables.

mod misspelling;

use std::ffi::OsString;
use std::fmt;
use std::time::Duration;

use distlock_duration::unquoted;

use crate::LockError;
use crate::builtin::{EmptyPrefix, KeyLayout, Pem, input};
use crate::types::error::invalid;

/// The environment variables of the `distlock` command, each paired with the setting that it fills.
const VARIABLES: [(&str, &str); 9] = [
    ("DISTLOCK_URL", "url"),
    ("DISTLOCK_STORE_PREFIX", "prefix"),
    ("DISTLOCK_OWNER", "owner"),
    ("DISTLOCK_REPLICA_ACKS", "replica_acks"),
    ("DISTLOCK_TIMEOUT", "connect_timeout"),
    ("DISTLOCK_TIMEOUT", "command_timeout"),
    ("DISTLOCK_CACERT", "cacert"),
    ("DISTLOCK_CERT", "cert"),
    ("DISTLOCK_CERT_KEY", "cert_key"),
];

/// The value of `trigger_poll` that represents "off".
pub(super) const NEVER: Duration = Duration::MAX;

/// Generates `Config` and its methods from a list of `name: type = parser`.
macro_rules! config {
    ($(#[$attribute:meta])* $($name:ident: $ty:ty = $parse:expr,)*) => {
        $(#[$attribute])*
        #[derive(Clone, Default)]
        pub struct Config {
            $(pub(super) $name: Option<$ty>,)*
            /// If the prefix was set to an empty string, whether that came from the file or the
            /// environment. An empty prefix is treated as unset, except with `keys=bare`.
            pub(super) empty_prefix: Option<EmptyPrefix>,
        }

        impl Config {
            #[cfg(feature = "idempotent")]
            const NAMES: &[&str] = &[$(stringify!($name)),*];

            /// Parses `value` and stores it in the setting `name`, unless the setting already has a
            /// value. `origin` is the environment variable or setting that `value` came from, which
            /// is named in errors about a PEM file.
            fn fill(
                &mut self,
                name: &str,
                origin: &'static str,
                value: &OsString,
            ) -> Result<(), String> {
                $(if name == stringify!($name) && self.$name.is_none() {
                    self.$name = Some($parse(Value { origin, value })?);
                })*
                Ok(())
            }

            fn has(&self, name: &str) -> bool {
                $((name == stringify!($name) && self.$name.is_some()))||*
            }

            /// Fills in any unset settings from `other`.
            pub(super) fn or(self, other: Config) -> Config {
                Config {
                    $($name: self.$name.or(other.$name),)*
                    empty_prefix: other.empty_prefix.or(self.empty_prefix),
                }
            }
        }
    };
}

config! {
    /// Lock manager settings that you can load from a configuration file.
    ///
    /// Pass a `Config` to [`LockManagerBuilder::config`](crate::LockManagerBuilder::config). It
    /// implements `Deserialize` when the `idempotent` feature is enabled.
    ///
    /// Each setting is optional, and has the same meaning as the builder method with the same name.
    /// An unknown name is an error.
    ///
    /// | Names | Values |
    /// |---|---|
    /// | `url`, `prefix`, `schema`, `owner` | Strings |
    /// | `keys` | `"tagged"` or `"bare"`. With `"bare"`, an empty `prefix` means no prefix. Otherwise, it selects the default prefix |
    /// | `ttl`, `wait`, `connect_timeout`, `command_timeout` | Durations in the same format as in the attribute, such as `"1m 30s"` |
    /// | `trigger_poll` | A duration, or `"off"` |
    /// | `migrate` | `true` or `false` |
    /// | `retry`, `replica_acks`, `pool_size`, `max_waiters` | Numbers |
    /// | `cacert`, `cert`, `cert_key` | Paths to PEM files, which you can rotate |
    url: String = Value::text,
    prefix: String = |value: Value<'_>| value.place("prefix"),
    keys: KeyLayout = |value: Value<'_>| KeyLayout::parse(&value.text()?),
    schema: String = |value: Value<'_>| value.place("schema"),
    owner: String = Value::text,
    ttl: Duration = Value::duration,
    wait: Duration = Value::duration,
    connect_timeout: Duration = Value::duration,
    command_timeout: Duration = Value::duration,
    migrate: bool = Value::flag,
    retry: u32 = Value::number,
    replica_acks: u32 = Value::number,
    pool_size: usize = Value::number,
    max_waiters: usize = Value::number,
    trigger_poll: Duration = Value::duration_or_off,
    cacert: Pem = |value: Value<'_>| value.file("root_certificates"),
    cert: Pem = |value: Value<'_>| value.file("client_certificate"),
    cert_key: Pem = |value: Value<'_>| value.file("client_key"),
}

impl Config {
    /// Reads any unset settings from the environment. If a setting already has a value, its
    /// environment variable is ignored without being validated.
    pub(super) fn or_env(mut self) -> Result<Config, LockError> {
        for (variable, name) in VARIABLES {
            let given = std::env::var_os(variable);
            let value = given.clone().and_then(cleaned);

            if name == "prefix" && self.prefix.is_none() && given.is_some() && value.is_none() {
                crate::events::prefix_is_empty();
                self.empty_prefix = Some(EmptyPrefix::InVariable);
            }

            if let Some(value) = value {
                self.fill(name, variable, &value)
                    .map_err(|why| invalid(name, format!("invalid value in {variable}: {why}")))?;
            }
        }
        Ok(self)
    }

    /// Warns about environment variables that look like misspelled distlock variables. There is no
    /// warning if the intended setting already has a value. `url` is empty if the store was chosen
    /// without a URL.
    pub(super) fn warn_of_misspellings(&self, url: Option<&str>) {
        let (has_store, url) = (url.is_some(), url.unwrap_or_default());
        let is_in_url = |name: &str| {
            let name = name.trim_start_matches("cert_");
            url.split(['?', '&'])
                .any(|part| part.starts_with(&format!("{name}=")))
        };
        let is_given = |name| self.has(name) || is_in_url(name) || name == "url" && has_store;
        let is_missing = |meant: &&str| {
            let mut settings = VARIABLES.iter().filter(|(variable, _)| variable == meant);
            std::env::var_os(meant).is_none() && !settings.any(|(_, name)| is_given(name))
        };

        for (given, _) in std::env::vars_os() {
            let given = given.to_string_lossy();
            let meant = misspelling::closest(&given, VARIABLES.map(|(variable, _)| variable));
            if let Some(meant) = meant.filter(is_missing) {
                crate::events::unknown_variable(&given, meant);
            }
        }
    }
}

/// Strips whitespace and quotes around a value. Returns `None` if nothing is left.
fn cleaned(value: OsString) -> Option<OsString> {
    let value = match value.into_string() {
        Ok(text) => unquoted(&text).into(),
        Err(bytes) => bytes,
    };
    (!value.is_empty()).then_some(value)
}

/// The raw value of a setting. Error messages never include the value, because the user may have
/// put a secret in the wrong setting.
#[derive(Clone, Copy)]
struct Value<'a> {
    /// The name of the environment variable, or of the setting in a file.
    origin: &'static str,
    value: &'a OsString,
}

impl Value<'_> {
    fn text(self) -> Result<String, String> {
        self.value
            .to_str()
            .map(str::to_owned)
            .ok_or_else(|| "expected valid UTF-8".to_owned())
    }

    /// Parses a prefix or a schema. `name` is the name of the equivalent URL parameter.
    fn place(self, name: &str) -> Result<String, String> {
        let text = self.text()?;
        input::check_setting(name, &text)?;
        Ok(text)
    }

    fn number<T: std::str::FromStr>(self) -> Result<T, String> {
        self.text()?
            .parse()
            .map_err(|_| "expected a non-negative integer within the supported range".to_owned())
    }

    fn flag(self) -> Result<bool, String> {
        match self.text()?.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" | "1" => Ok(true),
            "false" | "no" | "off" | "0" => Ok(false),
            _ => Err("expected `true` or `false`".to_owned()),
        }
    }

    fn duration(self) -> Result<Duration, String> {
        // In an environment variable, a number without a unit means seconds, as it does for
        // `flock`. A configuration file requires a unit, because the user could just as easily mean
        // milliseconds.
        let is_variable = self.origin.starts_with("DISTLOCK_");
        let parse = if is_variable {
            distlock_duration::parse_or_seconds
        } else {
            distlock_duration::parse
        };
        parse(&self.text()?).map_err(|problem| format!("the value {problem}"))
    }

    fn duration_or_off(self) -> Result<Duration, String> {
        if self.value.eq_ignore_ascii_case("off") {
            return Ok(NEVER);
        }
        self.duration()
    }

    #[allow(
        clippy::unnecessary_wraps,
        reason = "it has the form of the other parsers"
    )]
    fn file(self, option: &'static str) -> Result<Pem, String> {
        Ok(Pem::file(option, self.origin, self.value))
    }
}

/// Shows only a few settings, because the URL may contain a password.
impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("owner", &self.owner)
            .field("ttl", &self.ttl)
            .field("wait", &self.wait)
            .field("retry", &self.retry)
            .finish_non_exhaustive()
    }
}

#[cfg(feature = "idempotent")]
impl<'de> serde::Deserialize<'de> for Config {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Config, D::Error> {
        use serde::de::Error;
        use serde_json::Value;

        let mut config = Config::default();
        // Don't deserialize a `Map` directly. If the user wrote a URL instead of a table, serde's
        // type error would include the URL and its password.
        let Value::Object(settings) = Value::deserialize(deserializer)? else {
            return Err(Error::custom(
                "the distlock configuration must be a table with keys such as `url`",
            ));
        };

        for (given, value) in settings {
            let name = Config::NAMES
                .iter()
                .find(|name| **name == given)
                .ok_or_else(|| Error::unknown_field(&given, Config::NAMES))?;

            let wrong = |why: &str| Error::custom(format!("invalid value of `{name}`: {why}"));
            let text = match value {
                Value::Null => continue,
                Value::String(text) => text,
                Value::Number(number) => number.to_string(),
                Value::Bool(flag) if *name == "migrate" => flag.to_string(),
                _ => return Err(wrong("expected a string or a number")),
            };

            // Treat an empty value as unset, because a templated configuration file contains an
            // empty value wherever a template variable is missing.
            match cleaned(text.into()) {
                Some(value) => config.fill(name, name, &value).map_err(|why| wrong(&why))?,
                None if *name == "prefix" => config.empty_prefix = Some(EmptyPrefix::InFile),
                None => {}
            }
        }
        Ok(config)
    }
}
