//! The rule for URLs and names that come from a user: text that could mean two things is rejected.
//!
//! Nothing here tries to work out what was meant. The checks run before the URL is decoded, so
//! percent-encoding a character always makes it part of the value, and each error gives that
//! spelling. An error never quotes the text, which may contain a secret.

#[cfg(test)]
mod tests;

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use super::net::url::Url;
use crate::types::error::{LockError, invalid};

/// Checks that a built-in store's URL uses `=` only after the name of a parameter.
///
/// Any other `=` may belong to a setting that follows the wrong separator, such as a second `?`.
/// That setting would have no effect, and an error could reveal a password as part of a path.
///
/// Passwords and PostgreSQL's `options` ordinarily contain `=`, so they are rejected only if
/// something that looks like a separate setting is inside them.
pub(super) fn check_url(url: &str) -> Result<(), LockError> {
    let url = Url::split(url);
    if url.location.ends_with('&') && !url.query.is_empty() {
        return Err(invalid(
            "url",
            "the URL contains `&?`; use only `?` before the first setting. If your data is stored \
             under a name that ends with `&`, write that `&` as `%26`",
        ));
    }

    let (login, start_of_path) = match url.credentials.unwrap_or_default() {
        // This isn't a login, but the start of a path that contains an `@`.
        path if path.starts_with('/') => ("", path),
        login => (login, ""),
    };

    let is_parameter_clear = |parameter: &str| {
        let Some((name, value)) = parameter.split_once('=') else {
            return true;
        };
        let is_value_clear = if is_password(name) || name.starts_with("options") {
            let value = value.replace("-c ", "-c%20");
            settings_inside(&value).next().is_none()
        } else {
            !value.contains('=')
        };
        is_value_clear && !name.contains(is_separator)
    };

    let (query, _) = url.query_and_service();
    let mut parameters = query.split('&').filter(|parameter| !parameter.is_empty());

    // In `host,password=a@b`, the end of the password would be taken for the host.
    let part = if settings_inside(login).any(is_password) {
        "the login (the part before the `@`)".to_owned()
    } else if start_of_path.contains('=') || url.location.contains('=') {
        "the host or path".to_owned()
    } else if let Some(index) = parameters.position(|parameter| !is_parameter_clear(parameter)) {
        format!("parameter number {}", index + 1)
    } else {
        return Ok(());
    };

    let reason = format!(
        "the URL has an extra `=` in {part}. If it belongs to a separate setting, use `?` before \
         the first setting and a plain `&` before each of the others. If it is part of a value, or \
         if a program has already stored data with this URL, write the extra `=` as `%3D`, which \
         opens the same data. Don't encode the `=` that follows a parameter's name"
    );
    Err(invalid("url", reason))
}

/// Returns the name of each `name=` that follows a separator in `value`. The `=` characters at the
/// end of a value are padding, as in base64.
fn settings_inside(value: &str) -> impl Iterator<Item = &str> {
    let is_in_name = |c: char| c.is_ascii_alphanumeric() || "_-.[]".contains(c);

    let before_each_sign = value.trim_end_matches('=').rsplit('=').skip(1);
    before_each_sign.filter_map(move |text| {
        let before = text.trim_end_matches(is_in_name);
        let is_separate = before.ends_with(is_separator) || before.contains('?');
        text.get(before.len()..).filter(|_| is_separate)
    })
}

fn is_separator(character: char) -> bool {
    character.is_whitespace() || r"?&;,#|/\".contains(character)
}

fn is_password(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name.contains("pass") || name == "pwd"
}

/// Checks a URL's `prefix` and `schema` parameters with [`check_name`].
pub(super) fn check_names(url: &str) -> Result<(), LockError> {
    for parameter in Url::split(url).parameters() {
        // In a Sentinel URL, the service name follows the `#`.
        let value = parameter.value.split('#').next().unwrap_or_default();
        if let name @ ("prefix" | "schema") = parameter.name {
            check_name(value, None)
                .map_err(|why| invalid("url", format!("the `{name}` parameter {why}")))?;
        }
    }
    Ok(())
}

/// Checks the path of a URL with [`check_name`].
#[cfg(any(feature = "file", feature = "zookeeper"))]
pub(super) fn check_path(path: &str) -> Result<(), LockError> {
    check_name(path, None).map_err(|why| invalid("url", format!("the path {why}")))
}

/// Checks a prefix or a schema from a variable or a file with [`check_name`]. `parameter` is its
/// name in a URL, which is the only place where percent-encoding is decoded.
pub(crate) fn check_setting(parameter: &str, text: &str) -> Result<(), String> {
    check_name(text, Some(parameter)).map_err(|why| format!("the value {why}"))
}

/// Rejects a name with a character that its author probably didn't see or didn't expect there.
/// Processes that have the intended name wouldn't share any locks with this one.
///
/// If the name is a setting outside the URL, `parameter` is that setting's name in a URL.
fn check_name(text: &str, parameter: Option<&str>) -> Result<(), String> {
    let Some(stray) = stray_character(text) else {
        return Ok(());
    };

    let stray = stray.to_string();
    let encoded = utf8_percent_encode(&stray, NON_ALPHANUMERIC);
    let fix = match parameter {
        // A setting isn't decoded, so every `%` in it is part of the name.
        Some(parameter) => format!(
            "move it to `?{parameter}=` in the URL and percent-encode it once, so that every \
             {stray:?} becomes `{encoded}`"
        ),
        // The other `%` signs already encode something, so encoding them would change the name.
        None if stray == "%" && percent_decode_str(text).decode_utf8().is_ok() => {
            "write `%25` for each `%` that isn't followed by two hex digits, and leave the others \
             as they are"
                .to_owned()
        }
        // The `%DB` in `%DB_NAME%` decodes to invalid UTF-8, so it can only be meant literally.
        None => format!("write every {stray:?} as `{encoded}`"),
    };

    Err(format!(
        "has {stray:?} where it may be a stray character or part of an unexpanded variable, so \
         this process might not share locks with the others. Correct the name or, if your data is \
         already stored under this exact name, {fix}"
    ))
}

/// Finds an invisible character, white space or a quote at an end, or the start of a variable.
fn stray_character(text: &str) -> Option<char> {
    let invisible = text.chars().find(|c| c.is_control() || *c == '\u{feff}');

    // Typographic quotes are among the symbols outside ASCII.
    let is_odd_start = |c: &char| " \"'`".contains(*c) || !c.is_ascii() && !c.is_alphanumeric();
    let is_odd_end = |c: &char| c.is_whitespace() || *c == '"';
    let start = text.chars().next().filter(is_odd_start);
    let end = text.chars().next_back().filter(is_odd_end);

    let variable = ["${", "$(", "{{"]
        .into_iter()
        .find(|start| text.contains(start))
        .and_then(|start| start.chars().next());

    // `%NAME%` is a variable on Windows, unless each `%` starts a percent-encoded byte.
    let is_byte = |rest: &str| rest.bytes().take_while(u8::is_ascii_hexdigit).count() >= 2;
    let has_percent_pair = text.matches('%').count() > 1 && !text.split('%').skip(1).all(is_byte);

    invisible
        .or(start)
        .or(end)
        .or(variable)
        .or(has_percent_pair.then_some('%'))
}
