//! Reads the folder's path from a `file://` URL.

use crate::LockError;
use crate::builtin::input;
use crate::builtin::net::url::decoded;
use crate::types::error::invalid;

/// The error message for a network share or a mapped drive on Windows.
pub(super) const ON_NETWORK: &str = "the directory is on a network drive, where caching and \
    clock skew can cause a lock to have two holders; use a local disk or a different store";

/// Returns the absolute path in a URL. Relative paths are rejected, because processes in different
/// working directories wouldn't exclude each other.
pub(super) fn path(url: &str, is_windows: bool) -> Result<String, LockError> {
    let location = url.split_once("://").map_or("", |(_, location)| location);
    let location = location.strip_prefix("localhost").unwrap_or(location);
    let location = if is_windows {
        windows_path(location)?
    } else if location.starts_with('/') {
        location.to_owned()
    } else {
        return Err(invalid(
            "url",
            "a `file://` URL requires an absolute path; use three slashes, as in \
             `file:///var/lib/shop/locks`",
        ));
    };

    if location.contains(['?', '#']) {
        return Err(invalid(
            "url",
            "a `file://` URL supports only the `prefix` and `skip_check` parameters; if the path \
             contains `?` or `#`, encode `?` as `%3F` and `#` as `%23`",
        ));
    }
    input::check_path(&location)?;

    let path = decoded(&location)?;
    if !is_windows {
        return Ok(path);
    }

    let after_drive = path.get(2..).unwrap_or_default();
    match after_drive
        .matches(['"', '*', ':', '<', '>', '?', '|'])
        .next()
    {
        Some(character) => Err(invalid(
            "url",
            format!("Windows doesn't allow `{character}` in a directory name"),
        )),
        None => Ok(path.replace('/', "\\")),
    }
}

/// Returns a path that begins with a drive, and has only forward slashes.
fn windows_path(location: &str) -> Result<String, LockError> {
    let location = location.replace('\\', "/");

    // Accept the `//?/` prefix that `Path::canonicalize` adds, and the percent-encoded colon that
    // editors produce.
    let path = location.trim_start_matches("//?/").trim_start_matches('/');
    let path = match path.split_at_checked(1) {
        Some((drive, rest)) if rest.starts_with("%3A") || rest.starts_with("%3a") => {
            format!("{drive}:{}", rest.get(3..).unwrap_or_default())
        }
        _ => path.to_owned(),
    };

    match path.as_bytes() {
        [drive, b':', b'/', ..] if drive.is_ascii_alphabetic() => Ok(path),
        _ if location.starts_with("//") => Err(invalid("url", ON_NETWORK)),
        // The path doesn't start with a drive letter. Report a more specific error if the cause is
        // a stray quote or an unexpanded variable.
        _ => input::check_path(&path).and(Err(invalid(
            "url",
            "a `file://` URL requires an absolute path on a local drive, as in \
             `file://C:\\shop\\locks`",
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_absolute_paths_are_accepted() {
        for (url, expected) in [
            ("file:///var/locks", Some("/var/locks")),
            ("FILE://localhost/my locks/a%3Fb@c", Some("/my locks/a?b@c")),
            ("file://var/locks", None),
            ("file://./locks", None),
            ("file://~/locks", None),
            ("file://", None),
            ("file:///locks?mode=600", None),
        ] {
            assert_eq!(path(url, false).ok().as_deref(), expected, "{url}");
        }
    }

    #[test]
    fn windows_accepts_every_spelling_of_a_local_drive() {
        for location in [
            r"C:\my shop\locks",
            r"C:\my shop/locks",
            r"\\?\C:\my shop\locks",
            "/C:/my%20shop/locks",
            "/C%3A/my shop/locks",
            "localhost/C:/my shop/locks",
        ] {
            let found = path(&format!("file://{location}"), true);
            assert_eq!(found.unwrap(), r"C:\my shop\locks", "{location}");
        }
        let config = crate::builtin::StoreConfig::of(r"file://\\?\C:\locks?prefix=a:").unwrap();
        assert_eq!(path(config.url(), true).unwrap(), r"C:\locks");
        assert_eq!(config.prefix(), Some("a:"));
        for (location, cause) in [
            (r"\\server\share\locks", "network drive"),
            (r"\\?\UNC\server\share", "network drive"),
            ("server/share/locks", "local drive"),
            ("/locks", "absolute path"),
            ("C:locks", "absolute path"),
            (r"C:\%APP%\locks", "`%25`"),
            (r"%LOCALAPPDATA%\locks", "`%25`"),
            (r"$env:LOCALAPPDATA\locks", "absolute path"),
            (r#""C:\locks""#, "`%22`"),
            (r"C:\locks%22", "doesn't allow `\"`"),
            (r"C:\locks:stream", "doesn't allow `:`"),
        ] {
            let error = path(&format!("file://{location}"), true).unwrap_err();
            assert!(error.to_string().contains(cause), "{location}: {error}");
        }
    }
}
