//! Removes the parts of a URL that can contain a secret from an error message.

/// The characters that a sentence, a quotation or `Debug` output can put directly after a URL.
const CLOSING_PUNCTUATION: [char; 11] = [')', ']', '}', '>', '"', '\'', '`', ',', '.', ':', ';'];

/// Reduces each URL in `message` to its scheme and host.
///
/// Only whitespace ends a URL, because a password or a query can contain any punctuation.
pub(crate) fn redact_urls(message: &str) -> String {
    let mut redacted = String::with_capacity(message.len());
    let mut rest = message;

    while let Some((before, url)) = rest.split_once("://") {
        let (url, after) = url.split_at(url.find(char::is_whitespace).unwrap_or(url.len()));
        let host = host(url);

        // Keep the punctuation after the URL, such as the `)` in reqwest's "for url (..)".
        let (_, tail) = url.split_once(host).unwrap_or_default();
        let hidden = tail.trim_end_matches(CLOSING_PUNCTUATION);
        let punctuation = tail.strip_prefix(hidden).unwrap_or_default();

        redacted.extend([before, "://", host, punctuation]);
        rest = after;
    }
    redacted + rest
}

/// Returns the host of a URL whose scheme has been removed, or nothing if the host is ambiguous.
fn host(url: &str) -> &str {
    let (authority, path) = url.split_at(url.find(['/', '?', '#']).unwrap_or(url.len()));

    // What looks like a host could be part of a password that contains an unescaped `/`, `?` or `#`.
    if authority.contains(':') && path.contains('@') {
        return "";
    }

    let address = authority.rsplit('@').next().unwrap_or_default();
    let host = if address.starts_with('[') {
        address.split_inclusive(']').next()
    } else {
        let is_in_name = |it: char| it.is_alphanumeric() || ['-', '.', '_'].contains(&it);
        address.split(|it| !is_in_name(it)).next()
    };
    host.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::redact_urls;

    #[track_caller]
    fn assert_redacts(message: &str, expected: &str) {
        assert_eq!(redact_urls(message), expected);

        // A stored error is redacted again each time that it is read.
        assert_eq!(redact_urls(expected), expected);
    }

    #[test]
    fn a_url_keeps_only_its_scheme_and_host() {
        for url in [
            "https://pay.example",
            "https://pay.example:8443",
            "https://secret@pay.example",
            "https://bob:secret@pay.example",
            "https://bob:se@cr)et\"@pay.example",
            "https://pay.example/hooks/secret",
            "https://pay.example?api_key=secret",
            "https://pay.example#secret",
            "https://pay.example/?to=bob@secret.example",
            "https://pay.example/?next=https://secret.example",
            "https://pay.example/a(b),c'secret",
            "https://pay.example\\secret",
            "https://bob:secret@pay.example:8443/secret?api_key=secret#secret",
        ] {
            assert_redacts(url, "https://pay.example");
        }
        assert_redacts("http://[::1]:80/secret", "http://[::1]");
        assert_redacts("http://bob:secret@[::1]", "http://[::1]");
        assert_redacts("https://bücher.example/é", "https://bücher.example");
        assert_redacts("file:///home/secret", "file://");
    }

    #[test]
    fn a_password_with_an_unescaped_delimiter_is_not_mistaken_for_the_host() {
        for password in ["se/cret", "se?cret", "se#cret", "s@e/cret"] {
            assert_redacts(&format!("redis://bob:{password}@cache/0"), "redis://");
        }
    }

    #[test]
    fn the_text_around_each_url_is_kept() {
        assert_redacts(
            "error sending request for url (https://pay.example/v1?api_key=secret): timed out",
            "error sending request for url (https://pay.example): timed out",
        );
        assert_redacts(
            r#"Error { kind: Request, url: "https://pay.example/secret", source: TimedOut }"#,
            r#"Error { kind: Request, url: "https://pay.example", source: TimedOut }"#,
        );
        assert_redacts(
            "tried http://a/secret, then\n<postgres://bob:secret@b/shop>.",
            "tried http://a, then\n<postgres://b>.",
        );
        for plain in ["", "no paper", "bob@shop.example: /var/spool?", "://"] {
            assert_redacts(plain, plain);
        }
    }
}
