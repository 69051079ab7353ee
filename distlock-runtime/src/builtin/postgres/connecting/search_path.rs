//! Rejects a search path that looks as if it chose distlock's schema.
//!
//! Applications often separate their tenants by `search_path`. distlock qualifies every name with
//! its own schema, so those tenants would share their locks and results. This module reads the
//! `options` parameter as the server does. A search path that is set on the server, for a role or a
//! database, only causes a warning in `setup/checks.rs`.

use std::mem;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::url::Parameters;
use crate::LockError;
use crate::types::error::invalid;

/// The entries that a search path has by default, either explicitly or implicitly.
const DEFAULT_ENTRIES: &[&str] = &["$user", "public", "pg_catalog", "pg_temp"];

/// The characters to percent-encode in a schema's name, so that a user can copy it into a URL.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-');

/// Fails if `options` sets a search path that has more than the default entries.
pub(crate) fn require_default(parameters: &Parameters) -> Result<(), LockError> {
    let Some(schema) = parameters.get("options").and_then(custom_schema) else {
        return Ok(());
    };

    let source = match parameters.in_url("options") {
        Some(_) => "the URL",
        None => "the `PGOPTIONS` environment variable",
    };
    let schema = if parameters.is_ambiguous {
        "<name>".to_owned()
    } else {
        utf8_percent_encode(&schema, ENCODED).to_string()
    };

    let reason = format!(
        "{source} sets `search_path`, which distlock ignores, so programs with different search \
         paths would share their locks and results. To keep the data that distlock has stored so \
         far, add `schema=public` to the URL. For separate data, add `schema={schema}` and create \
         distlock's tables there. Existing locks and results then stay behind in `public`, so \
         finished work can run again"
    );
    Err(invalid("url", reason))
}

/// Returns the first entry of the search path that isn't a default. If `options` sets the search
/// path several times, the last value applies.
fn custom_schema(options: &str) -> Option<String> {
    let arguments = arguments(options);
    let (_, path) = arguments
        .iter()
        .filter_map(|argument| argument.split_once('='))
        .rfind(|(name, _)| is_search_path(name))?;

    let is_custom = |entry: &String| !entry.is_empty() && !DEFAULT_ENTRIES.contains(&&**entry);
    entries(path).find(is_custom)
}

/// Splits `options` at whitespace. A backslash escapes the next character.
fn arguments(options: &str) -> Vec<String> {
    let mut arguments = Vec::new();
    let mut argument = String::new();

    let mut characters = options.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => argument.extend(characters.next()),
            _ if is_space(character) => arguments.push(mem::take(&mut argument)),
            _ => argument.push(character),
        }
    }

    arguments.push(argument);
    arguments
}

/// Returns whether `name`, the part of an argument before its `=`, refers to the search path.
fn is_search_path(name: &str) -> bool {
    // The name is either the argument after `-c`, or is attached to `-c` or `--`. Other switches
    // can come first, as in `-ecsearch_path`.
    let setting = match name.strip_prefix('-') {
        Some(switches) => switches.split_once(['c', '-']).unwrap_or_default().1,
        None => name,
    };
    setting
        .replace('-', "_")
        .eq_ignore_ascii_case("search_path")
}

/// Returns the schemas in a search path. A quoted name keeps its case, and can contain commas.
fn entries(path: &str) -> impl Iterator<Item = String> {
    let mut is_quoted = false;
    let is_separator = move |character| {
        is_quoted ^= character == '"';
        character == ',' && !is_quoted
    };

    path.split(is_separator).map(|entry| {
        let entry = entry.trim_matches(is_space);
        match entry.strip_circumfix('"', '"') {
            Some(quoted) => quoted.replace("\"\"", "\""),
            None => entry.to_ascii_lowercase(),
        }
    })
}

/// Returns whether the server treats a character as whitespace, which includes the vertical tab.
fn is_space(character: char) -> bool {
    character.is_ascii_whitespace() || character == '\x0b'
}

#[cfg(test)]
mod tests {
    use super::{Parameters, require_default};

    fn check(url: &str, pgoptions: &str) -> Result<(), String> {
        let variable = |name: &str| (name == "PGOPTIONS").then(|| pgoptions.to_owned());
        let parameters = Parameters::read(url, variable).unwrap();
        require_default(&parameters).map_err(|error| error.to_string())
    }

    #[test]
    fn the_error_names_the_source_and_the_first_custom_schema() {
        for (query, pgoptions, source) in [
            ("options[search_path]=acme", "", "the URL sets"),
            ("options[search_path]=public,%20acme,b", "", "the URL sets"),
            ("options=-c&options=search_path=acme", "", "the URL sets"),
            ("", "-c search_path=acme", "`PGOPTIONS`"),
        ] {
            let error = check(&format!("postgres://h?{query}"), pgoptions).unwrap_err();
            assert!(
                error.contains(source) && error.contains("`schema=acme`"),
                "{query}: {error}"
            );
        }
    }

    #[test]
    fn a_search_path_without_a_custom_schema_is_accepted() {
        for path in ["", "%22%22", "pg_catalog", "%22$user%22"] {
            let url = format!("postgres://h?options[search_path]={path}");
            assert_eq!(check(&url, "-csearch_path=overridden"), Ok(()), "{path}");
        }
    }

    #[test]
    fn a_schema_that_may_be_part_of_a_password_is_not_shown() {
        let url = "postgres://u:a@h?options[search_path]=zq@h";
        let error = check(url, "").unwrap_err();
        assert!(
            error.contains("`schema=<name>`") && !error.contains("zq"),
            "{error}"
        );
    }
}
