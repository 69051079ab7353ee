//! These tests only parse URLs, and never connect.

use std::sync::Arc;

use tokio_postgres::config::SslMode;

use super::Parameters;
use crate::builtin::StoreConfig;
use crate::builtin::net::tls::Trust;
use crate::builtin::net::url::random_password;
use crate::builtin::postgres::connecting::target::Target;

/// Parses a line of the form `NAME=value .. postgres://..`.
fn read(line: &str) -> Result<Target, String> {
    let (variables, url) = line.split_at(line.to_lowercase().find("postgres").unwrap());
    let variable = |name: &str| {
        variables
            .split(' ')
            .find_map(|pair| Some(pair.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
    };
    Parameters::read(url, variable)
        .and_then(|parameters| Target::new(&parameters, &StoreConfig::default(), Arc::default()))
        .map_err(|error| error.to_string())
}

#[test]
fn credentials_and_hosts_are_parsed() {
    for (url, expected) in [
        ("POSTGRES://u:p@h/d", "u p h:5432 d"),
        ("postgres://u:a@b@h:1/d", "u a@b h:1 d"),
        ("postgres://u:a?b=/#%@h/d", "u a?b=/#% h:5432 d"),
        (
            "postgres://me@srv:p%40@h,[::1]:2/d",
            "me@srv p@ h:5432,::1:2 d",
        ),
        ("postgres://h:1/d?user=me@srv&password=p", "me@srv p h:1 d"),
        (
            "postgres://u:p@localhost/d?host=/cloudsql/a:b:c&port=7",
            "u p /cloudsql/a:b:c:7 d",
        ),
        ("postgres://u:p@%2Frun/d", "u p /run:5432 d"),
        ("postgres://u:p@/d?host=a&host=b&port=1,2", "u p a:1,b:2 d"),
        (
            "postgres://u:p@h/d?pgbouncer=true&supa=x&gssencmode=disable&target_session_attrs=primary",
            "u p h:5432 d",
        ),
        (
            "PGHOST=h PGPORT=1 PGUSER=u PGPASSWORD=p PGDATABASE=d postgres://",
            "u p h:1 d",
        ),
        (
            "PGHOSTADDR=::1 PGSSLCERT=x PGHOST=x PGPORT=9 PGUSER=x PGPASSWORD=x PGDATABASE=x postgres://u:p@h:1/d",
            "u p h:1 d",
        ),
    ] {
        let target = read(url).unwrap();
        let (config, hosts) = (&target.config, target.address());
        let password = str::from_utf8(config.get_password().unwrap()).unwrap();
        assert_eq!(
            [
                config.get_user().unwrap(),
                password,
                &hosts,
                config.get_dbname().unwrap()
            ]
            .join(" "),
            expected,
            "{url}"
        );
    }
}

#[test]
fn options_and_connect_timeout_are_parsed() {
    let target = read("postgres://h?options=-ca%3D1&options[b]=2%203&connect_timeout=10").unwrap();
    assert_eq!(
        (
            target.config.get_options(),
            target.connect_timeout.as_secs()
        ),
        (Some(r"-ca=1 -c b=2\ 3"), 10)
    );
}

#[test]
fn tls_is_at_least_as_strict_as_requested() {
    for (url, mode, trust) in [
        ("postgres://h", SslMode::Prefer, Trust::Anybody),
        (
            "postgres://u:a?b@h/d?sslmode=require",
            SslMode::Require,
            Trust::Anybody,
        ),
        (
            "postgres://h?ssl-mode=REQUIRE",
            SslMode::Require,
            Trust::Anybody,
        ),
        (
            "postgres://h?ssl%6Dode=require",
            SslMode::Require,
            Trust::Anybody,
        ),
        (
            "PGSSLMODE=disable postgres://h?ssl=true",
            SslMode::Require,
            Trust::Anybody,
        ),
        (
            "PGSSLMODE=verify-full postgres://h?ssl=true",
            SslMode::Require,
            Trust::AuthorityAndName,
        ),
        (
            "PGSSLMODE=require PGSSLROOTCERT=x postgres://h?sslmode=disable",
            SslMode::Disable,
            Trust::Anybody,
        ),
        (
            "postgres://h?sslrootcert=system",
            SslMode::Require,
            Trust::AuthorityAndName,
        ),
        (
            "postgres://h?sslmode=verify-ca",
            SslMode::Require,
            Trust::AuthorityAndName,
        ),
    ] {
        let target = read(url).unwrap();
        assert_eq!(
            (target.config.get_ssl_mode(), target.tls.trust),
            (mode, trust),
            "{url}"
        );
    }
}

#[test]
fn url_errors_name_the_cause() {
    for (url, cause) in [
        ("postgres://h?sslcrl=x", "`sslcrl` is not supported"),
        ("postgres://h?password=a&b", "percent-encode"),
        ("postgres://h?gssencmode=require", "GSSAPI"),
        (
            "postgres://h?sslmode=require&sslrootcert=",
            "failed to read the file",
        ),
        ("postgres://h?ssl", "`ssl` must be"),
        ("postgres://h?password:p", "an unknown parameter"),
        ("postgres://h?sslmode=", "`sslmode` must be"),
        (
            "postgres://h?sslrootcert=system&sslmode=prefer",
            "`verify-full`",
        ),
        ("postgres://a,b,c?port=1,2", "one port for each host"),
        ("postgres://h/%FF", "UTF-8"),
        ("PGPORT=x postgres://h", "`PGPORT`"),
    ] {
        let error = read(url).err().unwrap();
        assert!(error.contains(cause), "{url}: {error}");
    }
}

#[test]
fn a_password_is_never_shown_and_never_weakens_tls() {
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..5_000 {
        let password = random_password(&mut random);
        for (form, breaks) in [
            ("u:*@h/d?", '@'),
            ("u:*@h:1,i?", '@'),
            ("h:1/d?password=*&", '&'),
            ("h:/d?password=*&", '&'),
            ("u@h?password=*&", '&'),
        ] {
            let url = format!("postgres://{}sslmode=require", form.replace('*', &password));
            let target = read(&url);
            let text = target.as_ref().map_or_else(Clone::clone, Target::address);
            assert!(!text.contains("zq"), "{url}: {text}");
            assert!(
                target
                    .iter()
                    .all(|target| target.config.get_ssl_mode() == SslMode::Require),
                "{url}"
            );
            if !password.contains(breaks) {
                assert_eq!(
                    target.expect(&url).config.get_password(),
                    Some(password.as_bytes()),
                    "{url}"
                );
            }
        }
    }
}
