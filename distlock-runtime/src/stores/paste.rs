//! Refuses a prefix or a path that has the traces of a paste or of an unexpanded variable.
//!
//! Such a name is valid, but it isn't the one that the other processes use. So this process would
//! exclude none of them. The checks see a URL before it is decoded: whoever means such a character
//! writes it percent-encoded.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::LockError;
use crate::error::invalid;

/// A stray character, and a description of what it probably is.
type Trace = (char, &'static str);

/// Checks a prefix or a schema from a URL, a variable, a file or a flag. `name` is its parameter in
/// a URL.
///
/// # Errors
///
/// The reason, and how to write the name on purpose. It doesn't quote the text, which may be a
/// secret in the wrong place.
pub(crate) fn check_name(name: &str, text: &str) -> Result<(), String> {
    let trace = trace_in(text).or_else(|| {
        text.chars().find_map(|character| match character {
            '\'' | '’' => Some((character, "a quote")),
            ' ' => Some((character, "white space")),
            ',' if name == "schema" => Some((character, "a list, as `search_path` has")),
            _ => None,
        })
    });
    trace.map_or(Ok(()), |trace| {
        Err(advice(trace, &format!("in `?{name}=` of the URL")))
    })
}

/// Checks the path of a URL, which may have spaces and apostrophes inside its parts.
#[cfg(any(feature = "file", feature = "zookeeper", test))]
pub(super) fn check_path(path: &str) -> Result<(), LockError> {
    let at_edges = || {
        let edges = path
            .split('/')
            .flat_map(|part| [part.chars().next(), part.chars().next_back()]);
        edges.flatten().find_map(|character| match character {
            '\'' | '’' => Some((character, "a quote")),
            ' ' => Some((character, "white space at the edge of a name")),
            _ => None,
        })
    };
    let home = || {
        let has_tilde = path.split('/').any(|part| part == "~");
        has_tilde.then_some(('~', "a `~` that wasn't expanded"))
    };
    match trace_in(path).or_else(at_edges).or_else(home) {
        Some(trace) => Err(invalid(
            "url",
            format!("its path {}", advice(trace, "there")),
        )),
        None => Ok(()),
    }
}

/// Checks the parameters of a URL that name a place in the store.
pub(super) fn check_parameters(url: &str) -> Result<(), LockError> {
    for parameter in super::net::url::Url::split(url).parameters() {
        // In a URL of Sentinel, the service follows.
        let value = parameter.value.split('#').next().unwrap_or_default();
        if let name @ ("prefix" | "schema") = parameter.name {
            check_name(name, value).map_err(|why| invalid("url", format!("its `{name}` {why}")))?;
        }
    }
    Ok(())
}

/// Finds a trace that no prefix and no path has on purpose.
fn trace_in(text: &str) -> Option<Trace> {
    let is_name = |character: char| character.is_ascii_alphabetic() || character == '_';
    text.char_indices().find_map(|(index, character)| {
        let rest = text.get(index + character.len_utf8()..)?;
        let what = match character {
            '\r' => "a carriage return, as a file with Windows line endings has",
            '\n' => "a line break",
            '\u{feff}' => "a byte order mark",
            _ if rest.trim_start().starts_with(['#', ';']) && character.is_whitespace() => {
                "a comment"
            }
            ';' => "a comment or a further command",
            '"' | '`' | '‘' | '“' | '”' | '„' | '«' | '»' => "a quote",
            '$' if rest.starts_with(['{', '(']) || rest.starts_with(is_name) => VARIABLE,
            '{' if rest.starts_with('{') => VARIABLE,
            '%' if is_windows_variable(rest) => VARIABLE,
            '<' if rest.contains('>') => "a placeholder",
            '&' if rest.contains('=') => "a parameter",
            ',' | '\\' if rest.is_empty() => "the end of a line from a list or a script",
            ' ' => return None,
            '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' => "an invisible character",
            _ if character.is_whitespace() || character.is_control() => "an invisible character",
            _ => return None,
        };
        Some((character, what))
    })
}

const VARIABLE: &str = "a variable that wasn't expanded";

/// Returns whether the text after a `%` begins with `NAME%`. Text in which each `%` begins a
/// percent-encoded byte is no variable.
fn is_windows_variable(rest: &str) -> bool {
    let is_encoded = |part: &str| {
        part.get(..2)
            .is_some_and(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()))
    };
    let is_name = |name: &str| {
        name.starts_with(|first: char| first.is_ascii_alphabetic())
            && name
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    !rest.split('%').all(is_encoded) && rest.split_once('%').is_some_and(|(name, _)| is_name(name))
}

fn advice((character, what): Trace, place: &str) -> String {
    let character = character.to_string();
    let encoded = utf8_percent_encode(&character, NON_ALPHANUMERIC);
    format!(
        "has {what}, so this process would exclude no other; remove that, or, if your data is \
         under this name, write {character:?} as `{encoded}` {place}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_with_a_trace_is_refused_with_its_encoding() {
        for (prefix, cause, encoded) in [
            ("shop:\t# billing", "a comment", "%09"),
            ("shop: ; billing", "a comment", "%20"),
            ("\"shop:", "a quote", "%22"),
            ("shop:'", "a quote", "%27"),
            ("“shop:”", "a quote", "%E2%80%9C"),
            ("$APP:", "a variable", "%24"),
            ("$(APP):", "a variable", "%24"),
            ("%app%:", "a variable", "%25"),
            ("%DB_NAME%:", "a variable", "%25"),
            ("{{ app }}:", "a variable", "%7B"),
            ("<app>:", "a placeholder", "%3C"),
            ("shop:\nOTHER=1", "a line break", "%0A"),
            ("shop:,", "the end of a line", "%2C"),
            ("shop\u{200b}:", "invisible", "%E2%80%8B"),
        ] {
            let error = check_name("prefix", prefix).unwrap_err();
            assert!(
                error.contains(cause) && error.contains(encoded),
                "{prefix}: {error}"
            );
        }
        for prefix in ["shop:", "/locks/", "läden.eu-1_a:", "%22shop%C3%A4:", "a$:"] {
            assert_eq!(check_name("prefix", prefix), Ok(()));
        }
    }

    #[test]
    fn a_path_may_have_inner_spaces_and_apostrophes() {
        for end in [
            "\r",
            " ",
            "&prefix=a:",
            "\"",
            ",",
            "; comment",
            "/${APP}",
            "/$APP/x",
            "/~/x",
            "\nA=1",
            "'",
        ] {
            assert!(check_path(&format!("/srv/locks{end}")).is_err(), "{end:?}");
        }
        for path in [
            "/Users/ann's mac/R&D/locks, old",
            "/srv/locks%22",
            "/srv/c$/a=b",
        ] {
            assert!(check_path(path).is_ok(), "{path}");
        }
    }
}
