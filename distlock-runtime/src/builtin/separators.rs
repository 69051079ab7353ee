//! Rejects a URL in which a setting follows the wrong separator, such as a second `?` or a `;`.
//!
//! Such a setting becomes part of the text before it, so it has no effect. If it is a password, an
//! error may also reveal it as part of a database name or a path.
//!
//! Each `name=` in the URL is a candidate. Whether it is a mistake depends on which [`Part`] of the
//! URL contains it: a database name never contains settings, while a password may contain anything
//! except a setting that the store knows. The check runs before the URL is decoded, so a
//! percent-encoded separator or `=` is always part of a value.

#[cfg(test)]
mod tests;

use super::net::url::{Url, host_and_port};
use crate::types::error::{LockError, invalid};

/// The settings that determine where a store keeps its data, in lower case.
const LOCATION_SETTINGS: &[&str] = &[
    "prefix",
    "keys",
    "schema",
    "db",
    "dbname",
    "host",
    "hostaddr",
    "port",
    "socket",
    "unix_socket",
    "unixsocket",
    "server",
];

/// The form of a built-in store's URLs.
pub(crate) struct Syntax {
    /// An example of a valid URL, for error messages.
    pub(crate) example: &'static str,
    /// Whether the URL has a path of the user's choice, rather than a database name or nothing.
    pub(crate) has_path: bool,
    /// Whether the store accepts `cacert`, `cert` and `key`.
    pub(crate) has_tls: bool,
    /// Returns the role of a store-specific setting. This isn't called for `prefix`, which every
    /// store accepts.
    pub(crate) own_setting: fn(&str) -> Role,
}

/// What a store does with a setting.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Used,
    /// The setting is meant for other clients, so the store accepts it but doesn't use it.
    Ignored,
    Unknown,
}

/// The kinds of text in a URL, which differ in what they may legitimately contain.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    /// Text that looks like a host but comes before an `@`. The `@` may be part of a misplaced
    /// password rather than the end of a login.
    Login,
    /// The hosts and the database name.
    Address,
    /// The name of a setting, with its `=`.
    Name,
    /// A value that never contains `=`, such as a character set or a timeout.
    Word,
    /// A path, prefix or schema, under which the store keeps its data.
    Location,
    /// Any other free text, such as a user name.
    Text,
    Password,
    /// PostgreSQL's `options`, as in `-c name=value`.
    Options,
    /// The value of an unknown setting, which may be a list of assignments, like Connector/J's
    /// `sessionVariables`.
    Foreign,
}

/// A `name=` somewhere in a URL.
struct Candidate<'a> {
    part: Part,
    /// The text that precedes the name in the same part of the URL. Its last character is the
    /// separator.
    before: &'a str,
    name: &'a str,
}

impl Syntax {
    /// Checks that each setting in `url` is where the store will find it.
    ///
    /// # Errors
    ///
    /// The error shows the correct form. It quotes nothing from the URL except the name of a known
    /// setting.
    pub(crate) fn check(&self, url: &str) -> Result<(), LockError> {
        let url = Url::split(url);
        let misplaced: Vec<_> = self
            .parts(&url)
            .into_iter()
            .flat_map(|(text, part)| candidates(text, part))
            .filter(|candidate| self.is_misplaced(candidate))
            .collect();

        if let Some(first) = misplaced.first() {
            return Err(self.rejection(first, &stored_data(&misplaced)));
        }

        if url.location.ends_with('&') && !url.query.is_empty() {
            let reason = format!(
                "the URL contains `&?`; use only `?` before the first setting, as in `{}`. If \
                 your data is stored under a name that ends with `&`, encode that `&` as `%26`",
                self.example
            );
            return Err(invalid("url", reason));
        }

        self.check_spelling(&url)
    }

    /// Splits a URL into the parts that may contain a misplaced setting.
    fn parts<'a>(&self, url: &Url<'a>) -> Vec<(&'a str, Part)> {
        let mut parts = Vec::new();

        let login = url.credentials.unwrap_or_default();
        if self.has_path && login.starts_with('/') {
            // This isn't a login, but the start of a path that contains an `@`.
            parts.push((login, Part::Location));
        } else {
            let hosts = login.split('@').filter(|text| starts_with_host(text));
            parts.extend(hosts.map(|text| (text, Part::Login)));
        }

        if self.has_path {
            parts.push((url.location, Part::Location));
        } else {
            parts.push((url.location, Part::Address));
        }

        for setting in url.query.split('&') {
            if let Some((name, _)) = setting.split_once('=') {
                // After `??` or `&amp;`, the wrong separator is part of the name.
                let (start, value) = setting.split_at(name.len() + 1);
                parts.extend([(start, Part::Name), (value, self.part_of_value(name))]);
            }
        }
        parts
    }

    /// Returns the kind of value that the setting `name` has.
    fn part_of_value(&self, name: &str) -> Part {
        match self.role(name) {
            _ if is_secret(name) => Part::Password,
            Role::Used if name.starts_with("options") => Part::Options,
            Role::Used if matches!(name, "prefix" | "schema") => Part::Location,
            Role::Ignored if !name.ends_with("application_name") => Part::Word,
            Role::Used | Role::Ignored => Part::Text,
            Role::Unknown => Part::Foreign,
        }
    }

    fn is_misplaced(&self, candidate: &Candidate<'_>) -> bool {
        let Candidate { part, before, name } = *candidate;
        let role = self.role_in_any_case(name);
        let is_known = role != Role::Unknown;
        let is_critical = is_critical(name);

        let separator = before.chars().next_back();
        let is_slash = matches!(separator, Some('/' | '\\'));
        let is_question_mark = separator == Some('?');
        let is_separated = separator.is_some_and(is_separator);

        match part {
            Part::Address if is_slash || separator.is_none() => is_known || is_critical,
            // A `%` in the name means that the real separator was percent-encoded.
            Part::Address => is_separated || is_critical || !name.contains('%'),
            Part::Word => true,
            Part::Text | Part::Foreign if !is_separated && !is_slash => has_lost_separator(name),
            Part::Login => (is_separated || is_slash) && is_secret(name),
            Part::Foreign if is_slash => role == Role::Used,
            // Allow `/key=`, which is common in paths. A misplaced `key` setting is still detected,
            // because `key` and `cert` must be used together.
            _ if is_slash => is_known && name != "key",
            _ if !is_separated => false,
            Part::Name | Part::Location | Part::Text => is_known || is_critical || is_question_mark,
            Part::Password => is_known,
            Part::Options => (is_known || is_critical) && !before.trim_end().ends_with("-c"),
            Part::Foreign => role == Role::Used || is_critical || is_question_mark,
        }
    }

    fn rejection(&self, first: &Candidate<'_>, stored_data: &str) -> LockError {
        let is_known = self.role_in_any_case(first.name) != Role::Unknown;
        let setting = match first.part {
            Part::Password | Part::Login => "a setting next to the password".to_owned(),
            _ if is_known && is_word(first.name) => format!("the setting `{}`", first.name),
            _ => "one of the URL's settings".to_owned(),
        };

        let reason = format!(
            "{setting} has the wrong separator before it. Use `?` before the first setting and a \
             plain `&` before each of the others, as in `{}`. If the text is meant to be part of \
             a value, write its `=` as `%3D`{stored_data}",
            self.example
        );
        invalid("url", reason)
    }

    /// Rejects a setting that the store would only recognize in lower case and without spaces.
    fn check_spelling(&self, url: &Url<'_>) -> Result<(), LockError> {
        for parameter in url.parameters() {
            let meant = parameter.name.trim().to_ascii_lowercase();
            let is_misspelled =
                self.role(parameter.name) == Role::Unknown && self.role(&meant) == Role::Used;
            if !is_misspelled || !is_word(&meant) {
                continue;
            }

            let mut reason = format!("`{meant}=` must be written in lowercase and without spaces");
            if LOCATION_SETTINGS.contains(&meant.as_str()) {
                reason += &stored_without_setting("Correcting the name");
            }
            return Err(invalid("url", reason));
        }
        Ok(())
    }

    fn role(&self, name: &str) -> Role {
        match name {
            "prefix" | "skip_check" => Role::Used,
            "cacert" | "cert" | "key" if self.has_tls => Role::Used,
            _ => (self.own_setting)(name),
        }
    }

    fn role_in_any_case(&self, name: &str) -> Role {
        self.role(&name.to_ascii_lowercase())
    }
}

impl Role {
    /// Looks `name` up in a store's lists of settings.
    pub(crate) fn of(name: &str, used: &[&str], ignored: &[&str]) -> Role {
        if used.contains(&name) {
            Role::Used
        } else if ignored.contains(&name) {
            Role::Ignored
        } else {
            Role::Unknown
        }
    }
}

/// Returns each `name=` in a part of a URL.
fn candidates(text: &str, part: Part) -> impl Iterator<Item = Candidate<'_>> {
    let is_in_name = |c: char| c.is_ascii_alphanumeric() || "_-.%[]".contains(c);

    text.match_indices('=').filter_map(move |(index, _)| {
        let start = text.get(..index)?.trim_end();
        let (before, name) = start.split_at(start.trim_end_matches(is_in_name).len());

        // Some JSON encoders write `&` as `\u0026`.
        let name = name.strip_prefix("u0026").unwrap_or(name);
        (!name.is_empty()).then_some(Candidate { part, before, name })
    })
}

fn is_separator(character: char) -> bool {
    character.is_whitespace() || "?&;,#|".contains(character)
}

/// Returns whether `text` starts with `host` or `host:port`, rather than with `user:password`.
fn starts_with_host(text: &str) -> bool {
    let mut words = text.split(|c: char| c == '/' || is_separator(c));
    let (_, port) = host_and_port(words.next().unwrap_or_default());
    port.is_none_or(|port| port.parse::<u16>().is_ok())
}

/// Returns whether any client would use a setting of this name for a secret.
fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let endings = ["password", "passwd", "pwd", "token", "secret"];
    name == "pass" || endings.iter().any(|ending| name.ends_with(ending))
}

/// Returns whether a setting contains a secret, requests TLS or selects a schema. Misplacing such a
/// setting is an error even if the store doesn't recognize it.
fn is_critical(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    is_secret(&name)
        || name.starts_with("ssl")
        || matches!(name.as_str(), "currentschema" | "search_path")
}

/// Returns whether `name` looks like a value and an important setting with no separator between
/// them, as in `application_name=webprefix=shop`. A percent-encoded `&`, `?` or `;` before the
/// setting is assumed to be deliberate.
fn has_lost_separator(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let is_deliberate = ["%26", "%3f", "%3b"].iter().any(|it| name.contains(it));
    let endings = ["prefix", "schema", "sslmode", "ssl-mode", "password"];
    !is_deliberate && endings.iter().any(|ending| name.ends_with(ending))
}

/// Returns whether a known name is safe to quote. PostgreSQL's `options[..]` may contain any text.
fn is_word(name: &str) -> bool {
    name.chars()
        .all(|c| c.is_ascii_alphabetic() || "_-".contains(c))
}

/// Explains what correcting the URL does to existing data. Returns an empty string if the data
/// stays where it is.
fn stored_data(misplaced: &[Candidate<'_>]) -> String {
    if misplaced.iter().any(|it| it.part == Part::Location) {
        return ". If a program has already run with this URL, its locks and results are stored \
            under a name that includes the misplaced text. Correcting the separator or deleting \
            the setting changes that name, so finished work can run again. To keep using the \
            existing data, write `%3D` instead"
            .to_owned();
    }

    // Skip mistakes in the host or database name. The program could never have connected with such
    // a URL, so it has no existing data.
    let moves_data = |candidate: &Candidate<'_>| {
        let name = candidate.name.to_ascii_lowercase();
        candidate.part != Part::Address && LOCATION_SETTINGS.contains(&name.as_str())
    };
    if misplaced.iter().any(moves_data) {
        stored_without_setting("Switching to `&`")
    } else {
        String::new()
    }
}

/// Returns a warning that `correction` activates a previously ignored setting, which changes where
/// the data is stored.
fn stored_without_setting(correction: &str) -> String {
    format!(
        ". If a program has already run with this URL, it ignored the prefix or other setting \
        that selects where data is stored. {correction} makes that setting take effect, so the \
        program will no longer see its existing locks and results, and finished work can run \
        again. To keep using the existing data, delete the setting instead"
    )
}
