//! Detects copy-and-paste mistakes and unexpanded variables in a prefix, schema or path.
//!
//! Such a name is valid, but it differs from the one that the other processes use, so this process
//! wouldn't share any locks with them. A name that is almost certainly a mistake is rejected. A
//! name that is suspicious but could be intentional causes a warning.
//!
//! The checks run before the URL is decoded. A user who really wants such a character can
//! percent-encode it, which also silences the warning.
//!
//! Percent-encoding works only in the URL. A name that is set anywhere else isn't decoded.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tracing::warn;

use crate::LockError;
use crate::base::log_once::LogOnce;
use crate::types::error::invalid;

/// A stray character, and a description of what it probably is.
type Trace = (char, &'static str);

const VARIABLE: &str = "a variable that wasn't expanded";

const QUOTES: [char; 10] = ['"', '\'', '`', '‘', '’', '“', '”', '„', '«', '»'];

/// Rejects a prefix or schema that is clearly a mistake. `name` is the name of its URL parameter.
///
/// # Errors
///
/// Returns the reason, and how to write the name if it is intentional. The error doesn't quote the
/// text, which may be a misplaced secret.
pub(crate) fn check_name(name: &str, text: &str) -> Result<(), String> {
    accident_in(text).map_or(Ok(()), |trace| Err(refusal(trace, &in_parameter(name))))
}

/// Warns about a suspicious prefix or schema that comes from a variable, a file or a flag.
pub(crate) fn warn_of_setting(name: &str, text: &str) {
    let is_encoded = text.split('%').skip(1).any(starts_with_byte);
    let encoding = ('%', "percent-encoding, which is only decoded in a URL");
    let trace = is_encoded.then_some(encoding);
    if let Some(trace) = trace.or_else(|| doubt_in_name(name, text)) {
        warn_of(name, trace, &in_parameter(name));
    }
}

/// Checks a URL's `prefix` and `schema` parameters.
pub(super) fn check_parameters(url: &str) -> Result<(), LockError> {
    for parameter in super::net::url::Url::split(url).parameters() {
        // In a Sentinel URL, the service name follows the `#`.
        let value = parameter.value.split('#').next().unwrap_or_default();
        if let name @ ("prefix" | "schema") = parameter.name {
            check_name(name, value)
                .map_err(|why| invalid("url", format!("the `{name}` parameter {why}")))?;
            if let Some(trace) = doubt_in_name(name, value) {
                warn_of(name, trace, &in_parameter(name));
            }
        }
    }
    Ok(())
}

/// Checks the path of a URL.
#[cfg(any(feature = "file", feature = "zookeeper", test))]
pub(super) fn check_path(path: &str) -> Result<(), LockError> {
    if let Some(trace) = accident_in(path) {
        let reason = refusal(trace, "there");
        return Err(invalid("url", format!("the path {reason}")));
    }

    if let Some(trace) = doubt_in_path(path) {
        warn_of("path", trace, "in the URL");
    }
    Ok(())
}

/// Finds a character that no name would contain on purpose.
fn accident_in(text: &str) -> Option<Trace> {
    let inside = find(text, |character, rest| match character {
        '\r' => Some("a carriage return (probably from a file with Windows line endings)"),
        '\n' => Some("a line break"),
        '\u{feff}' => Some("a byte order mark"),
        '$' if rest.starts_with(['{', '(']) => Some(VARIABLE),
        '{' if rest.starts_with('{') => Some(VARIABLE),
        '%' if is_windows_variable(rest) => Some(VARIABLE),
        _ => None,
    });
    inside.or_else(|| around(text))
}

/// Finds white space or quotes around the whole text.
fn around(text: &str) -> Option<Trace> {
    let edges = [text.chars().next()?, text.chars().next_back()?];
    if let Some(space) = edges.into_iter().find(|edge| edge.is_whitespace()) {
        return Some((space, "leading or trailing whitespace"));
    }
    if edges.iter().all(|edge| QUOTES.contains(edge)) {
        return Some((edges[0], "a quote at its start or end"));
    }

    // Also catch an unpaired quote. If a whole URL was pasted with its quotes, this text may
    // contain only the closing one.
    let is_unpaired = edges.contains(&'"') && text.matches('"').count() % 2 == 1;
    is_unpaired.then_some(('"', "a quote at its start or end"))
}

fn doubt_in_name(name: &str, text: &str) -> Option<Trace> {
    let is_list = name == "schema" && text.contains(',');
    let list = is_list.then_some((
        ',',
        "a list of schemas (as in `search_path`) instead of a single name",
    ));
    list.or_else(|| doubt_in(text))
}

#[cfg(any(feature = "file", feature = "zookeeper", test))]
fn doubt_in_path(path: &str) -> Option<Trace> {
    let of_part = |part: &str| match part {
        "~" => Some(('~', "a `~` that wasn't expanded")),
        _ if part.trim_matches(' ') != part => {
            Some((' ', "a name with leading or trailing whitespace"))
        }
        _ => around(part),
    };
    doubt_in(path).or_else(|| path.split('/').find_map(of_part))
}

/// Finds a character that is suspicious, but that an intentional name could also contain.
fn doubt_in(text: &str) -> Option<Trace> {
    let is_name = |character: char| character.is_ascii_alphabetic() || character == '_';
    let inside = find(text, |character, rest| match character {
        _ if character.is_whitespace() && rest.starts_with('#') => Some("a comment"),
        ';' => Some("a comment or a second shell command"),
        '$' if rest.starts_with(is_name) => Some(VARIABLE),
        '<' if rest.contains('>') => Some("a placeholder"),
        '&' if rest.contains('=') => Some("a parameter"),
        '?' if rest.is_empty() => Some("a stray separator"),
        ',' | '\\' if rest.is_empty() => {
            Some("a trailing comma or backslash copied from a list or a script")
        }
        // The joiners U+200C and U+200D are left out, because several writing systems use them in
        // ordinary words.
        '\u{a0}' | '\u{ad}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2060}' => {
            Some("an invisible character")
        }
        _ if character.is_control() => Some("an invisible character"),
        _ => None,
    });
    inside.or_else(|| lone_quote(text))
}

/// Finds a lone quote at the start or end of `text`. A possessive such as `the Smiths'` is allowed.
fn lone_quote(text: &str) -> Option<Trace> {
    let edges = [text.chars().next()?, text.chars().next_back()?];
    let quote = edges.into_iter().find(|edge| QUOTES.contains(edge))?;
    let is_possessive = text.ends_with("s'") || text.ends_with("s’");
    (text.matches(QUOTES).count() == 1 && !is_possessive).then_some((quote, "a stray quote"))
}

/// Returns the first character for which `describe` returns a description. `describe` also receives
/// the text after the character.
fn find(text: &str, describe: impl Fn(char, &str) -> Option<&'static str>) -> Option<Trace> {
    text.char_indices().find_map(|(index, character)| {
        let rest = text.get(index + character.len_utf8()..)?;
        Some((character, describe(character, rest)?))
    })
}

/// Returns whether the text after a `%` begins with `NAME%`. If every `%` starts a percent-encoded
/// byte, the text isn't treated as a variable.
fn is_windows_variable(rest: &str) -> bool {
    let is_name = |name: &str| {
        name.starts_with(|first: char| first.is_ascii_alphabetic())
            && name
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    !rest.split('%').all(starts_with_byte)
        && rest.split_once('%').is_some_and(|(name, _)| is_name(name))
}

/// Returns whether `text` starts with two hexadecimal digits.
fn starts_with_byte(text: &str) -> bool {
    text.get(..2)
        .is_some_and(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

fn in_parameter(name: &str) -> String {
    format!("in `?{name}=` of the URL")
}

fn refusal((character, what): Trace, place: &str) -> String {
    format!(
        "contains {what}, so this process wouldn't share locks with processes that use the \
         intended name. Correct the value or, if your data is already stored under this exact \
         name, {}",
        encode(character, place)
    )
}

/// Logs a warning, once for each combination of `name` and kind of mistake.
fn warn_of(name: &str, (character, what): Trace, place: &str) {
    static LOGGED: LogOnce = LogOnce::new();

    if !LOGGED.is_new(&[name, what]) {
        return;
    }

    let advice = format!(
        "if all processes use this name, {}, which ends this warning",
        encode(character, place)
    );
    warn!(
        target: "distlock",
        advice,
        "the store's {name} appears to contain {what}; this process won't share locks with \
         processes that spell the {name} differently"
    );
}

fn encode(character: char, place: &str) -> String {
    let character = character.to_string();
    let encoded = utf8_percent_encode(&character, NON_ALPHANUMERIC);
    format!("write {character:?} as `{encoded}` {place}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_paste_error_is_rejected_and_its_encoded_form_is_suggested() {
        for (prefix, cause, encoded) in [
            ("\"shop:", "a quote", "%22"),
            ("'shop:'", "a quote", "%27"),
            ("“shop:”", "a quote", "%E2%80%9C"),
            ("shop: ", "whitespace", "%20"),
            ("${APP}:", "a variable", "%24"),
            ("$(APP):", "a variable", "%24"),
            ("%app%:", "a variable", "%25"),
            ("%DB_NAME%:", "a variable", "%25"),
            ("{{ app }}:", "a variable", "%7B"),
            ("shop:\nOTHER=1", "a line break", "%0A"),
        ] {
            let error = check_name("prefix", prefix).unwrap_err();
            assert!(
                error.contains(cause) && error.contains(encoded),
                "{prefix}: {error}"
            );
        }
        for end in ["\r", " ", "\"", "/${APP}", "\nA=1"] {
            assert!(check_path(&format!("/srv/locks{end}")).is_err(), "{end:?}");
        }
    }

    #[test]
    fn a_suspicious_name_is_only_a_warning() {
        for (name, cause) in [
            ("shop:\t# billing", "a comment"),
            ("shop: ; billing", "a comment"),
            ("shop:'", "a stray quote"),
            ("$APP:", "a variable"),
            ("MSSQL$PROD", "a variable"),
            ("<app>:", "a placeholder"),
            ("shop:,", "a trailing comma"),
            ("locks&prefix=a:", "a parameter"),
            ("shop?", "a stray separator"),
            ("shop\u{200b}:", "invisible"),
        ] {
            assert_eq!(accident_in(name), None, "{name}");
            assert!(doubt_in(name).unwrap().1.contains(cause), "{name}");
        }
        for path in ["/srv/~/locks", "/srv /locks", "/srv/'shop'/locks"] {
            assert_eq!(accident_in(path), None, "{path}");
            assert!(doubt_in_path(path).is_some(), "{path}");
        }
        assert!(doubt_in_name("schema", "shop,public").is_some());
    }

    #[test]
    fn names_may_contain_spaces_apostrophes_and_non_latin_scripts() {
        for name in [
            "Acme Corp:",
            "bob's:",
            "the Smiths'",
            "Kunde „Müller“",
            "Kunde \"Müller\"",
            "東京\u{3000}支店",
            "می\u{200c}خواهم",
            "läden.eu-1_a:",
            "%22shop%C3%A4:",
            "R&D",
            "locks, old",
            "c$",
        ] {
            let path = format!("/srv/{name}");
            assert_eq!(accident_in(name).or(doubt_in(name)), None, "{name}");
            assert_eq!(accident_in(&path).or(doubt_in_path(&path)), None, "{name}");
        }
    }
}
