//! Rewrites a URL of another client or a provider into the form that the parsers here read.

use crate::LockError;
use crate::error::invalid;
use crate::stores::url::{ENCODE, Parameter, Url, unquoted};

/// These tune other clients. None changes the server, the login or the encryption.
const HARMLESS: &[&str] = &[
    "client_name",
    "decode_responses",
    "dial_timeout",
    "encoding",
    "family",
    "health_check_interval",
    "max_connections",
    "max_retries",
    "pool_size",
    "read_timeout",
    "retry_on_timeout",
    "socket_connect_timeout",
    "socket_keepalive",
    "socket_timeout",
    "timeout",
    "write_timeout",
];

const INSECURE: &str = "it turns off the verification of certificates; trust the server's authority with `root_certificates`, or pass a client with the redis crate's `tls-rustls-insecure` to `redis_client`";

pub(in crate::stores::redis) fn normal(url: &str) -> Result<String, LockError> {
    let url = unquoted(url);
    let mut parts = Url::split(url);
    let scheme = parts.scheme.to_ascii_lowercase().replacen("valkey", "redis", 1);
    if scheme.is_empty() || scheme.ends_with("unix") {
        return Ok(url.replacen(parts.scheme, &scheme, 1));
    }
    if parts.location.contains('@') {
        return Err(invalid("url", format!("it has an `@` behind its hosts; {ENCODE}")));
    }
    if url.ends_with("#insecure") && scheme == "rediss" {
        return Err(invalid("url", INSECURE));
    }
    let (query, fragment) = parts.query.split_at(parts.query.find('#').unwrap_or(parts.query.len()));
    if fragment.contains('@') {
        return Err(invalid("url", format!("it has an `@` behind its `#`; {ENCODE}")));
    }
    parts.query = query;
    let mut normal = format!("{scheme}://");
    if let Some(credentials) = parts.credentials {
        normal.extend([&credentials.replace('/', "%2F").replace('?', "%3F").replace('#', "%23"), "@"]);
    }
    normal += parts.location;
    let mut separator = "?";
    for parameter in parts.parameters() {
        if is_needed(&parameter, scheme.starts_with("rediss"))? {
            normal.extend([std::mem::replace(&mut separator, "&"), parameter.name, "=", parameter.value]);
        }
    }
    Ok(normal + fragment)
}

fn is_needed(parameter: &Parameter<'_>, has_tls: bool) -> Result<bool, LockError> {
    match (parameter.name, parameter.value.to_ascii_lowercase().as_str()) {
        ("protocol" | "sentinel_user" | "sentinel_password", _) => Ok(true),
        (name @ ("ssl" | "tls" | "ssl_cert_reqs"), "true" | "required" | "cert_required") => has_tls
            .then_some(false)
            .ok_or_else(|| invalid("url", format!("its `{name}` asks for TLS, so it must begin with `rediss://`"))),
        ("ssl_cert_reqs", "none" | "cert_none") => Err(invalid("url", INSECURE)),
        (name, _) if HARMLESS.contains(&name) && !parameter.value.contains('=') => Ok(false),
        (name, _) if HARMLESS.contains(&name) => {
            Err(invalid("url", format!("its `{name}` contains another parameter; separate them with `&`")))
        }
        _ => Err(parameter.unsupported()),
    }
}

#[cfg(test)]
mod tests {
    use super::normal;
    use crate::stores::redis::{Settings, Source, open};
    use crate::stores::url::random_password;

    #[test]
    fn pasted_urls_are_rewritten() {
        for (url, expected) in [
            (" \"VALKEY://h/1\"\r\n", "redis://h/1"),
            ("valkeys://:a/b?c#d@h?ssl_cert_reqs=CERT_REQUIRED", "rediss://:a%2Fb%3Fc%23d@h"),
            ("valkey+unix:///a@b?pass=c", "redis+unix:///a@b?pass=c"),
            ("redis://u:a@b@h?family=0&protocol=resp2", "redis://u:a@b@h?protocol=resp2"),
            ("redis-sentinel://h:1?sentinel_password=a@b#s", "redis-sentinel://h:1?sentinel_password=a@b#s"),
        ] {
            assert_eq!(normal(url).unwrap(), expected);
        }
    }

    #[test]
    fn refusals_name_the_cause() {
        for (url, cause) in [
            ("redis://h?timeout=5?ssl=true", "separate them"),
            ("redis://h?db=2", "`db`"),
            ("redis://h?ssl=True", "`rediss://`"),
            ("rediss://h?ssl_cert_reqs=none", "root_certificates"),
            ("rediss://h/#insecure", "root_certificates"),
            ("redis://u:a@b/c@h", "percent-encode"),
        ] {
            assert!(normal(url).unwrap_err().to_string().contains(cause), "{url}");
        }
    }

    #[test]
    fn no_password_is_shown() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..2_000 {
            let password = random_password(&mut random);
            for form in [
                "redis://u:*@h/1",
                "redis://:*@h",
                "redis-cluster://u:*@h,i",
                "redlock://u:*@h,i,j",
                "redis-sentinel://u:*@h#s",
                "redis-sentinel://h?sentinel_password=*#s",
            ] {
                let url = form.replace('*', &password);
                let store = open(&Source::Url(url.clone()), &Settings::default());
                assert!(!format!("{store:?}").contains("zq"), "{url}: {store:?}");
                assert!(store.is_ok() || password.contains('@') || form.contains('?'), "{url}: {store:?}");
            }
        }
    }
}
