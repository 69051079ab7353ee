//! These tests open stores but never connect, because a store sends nothing until it is used.

use crate::builtin::StoreConfig;
use crate::builtin::net::url::Url;
use crate::builtin::registry::{Source, configure, prefix_in_use};

/// Each entry has a valid URL without its query, the query's settings, and the text that follows
/// them. `*` stands for a password.
const FORMS: &[(&str, &[&str], &str)] = &[
    ("memory://", &["prefix=a:"], ""),
    ("redis://u:*@h:1/2", REDIS, ""),
    ("redis-cluster://u:*@h,i", REDIS, ""),
    ("redlock://u:*@h,i,j", REDIS, ""),
    (
        "redis-sentinel://h,i",
        &["prefix=a:", "keys=bare", "sentinel_password=*", "timeout=5"],
        "#service",
    ),
    #[cfg(unix)]
    (
        "redis+unix:///run/redis.sock",
        &["prefix=a:", "keys=bare", "db=2", "pass=*", "timeout=5"],
        "",
    ),
    #[cfg(feature = "postgres")]
    (
        "postgres://h,i:1/shop",
        &[
            "prefix=a",
            "user=app",
            "password=*",
            "sslmode=disable",
            "application_name=web",
            "options=-c%20a%3Db",
            "pgbouncer=true",
        ],
        "",
    ),
    #[cfg(feature = "postgres")]
    (
        "postgres://u:*@h/shop",
        &["schema=a", "connect_timeout=5", "sslmode=disable"],
        "",
    ),
    #[cfg(feature = "mysql")]
    (
        "mysql://h,i:1/shop",
        &[
            "prefix=a:",
            "user=app",
            "password=*",
            "ssl-mode=REQUIRED",
            "charset=utf8mb4",
            "serverTimezone=UTC",
        ],
        "",
    ),
    #[cfg(feature = "etcd")]
    ("etcd://u:*@h,i", &["prefix=/a/"], ""),
    #[cfg(feature = "zookeeper")]
    (
        "zookeeper://u:*@h,i/shop",
        &["session_timeout=60", "auth=sasl"],
        "",
    ),
    #[cfg(feature = "kubernetes")]
    (
        "kubernetes://shop",
        &["prefix=a:", "server=http://127.0.0.1:1", "token_file=token"],
        "",
    ),
    #[cfg(all(unix, feature = "file"))]
    ("file:///var/lib/shop", &["prefix=a:"], ""),
];

const REDIS: &[&str] = &["prefix=a:", "keys=bare", "protocol=resp2", "timeout=5"];

/// Each part of these passwords contains `zq`, which no message may show.
const PASSWORDS: &[&str] = &["zq", "zq?zq=zq", "zq;zq=", "zq,zq zq/zq=="];

const SEPARATORS: &[&str] = &[
    "?", "??", "&", "&&", "&?", "&amp;", r"\u0026", ";", "; ", ",", ", ", " ", "\t", "\n", "\r\n",
    "#", "/", "|",
];

/// Opens the store, and describes its configuration or the error.
fn open(url: &str) -> Result<String, String> {
    let store = Source::Url(url.to_owned()).open(StoreConfig::default());
    let shown = format!("{store:?}");
    assert!(!shown.contains("zq"), "{url:?} shows its password: {shown}");
    store.map_err(|error| error.to_string())?;

    // Ignore empty settings, and the letter case of MySQL's option names.
    let config = configure(url, StoreConfig::default()).unwrap();
    let parts = Url::split(config.url());
    let query = parts.query.replace("&#", "#");
    let settings: Vec<_> = query.split('&').filter(|text| !text.is_empty()).collect();
    let shared = (config.prefix(), config.keys);
    let meaning = format!("{} {settings:?} {shared:?}", parts.location);
    Ok(meaning.to_ascii_lowercase())
}

/// Joins the settings into a query string, replacing the setting at `position` and its separator
/// with `replacement`.
fn query(settings: &[&str], position: usize, replacement: &str) -> String {
    let mut query = String::new();
    for (index, setting) in settings.iter().enumerate() {
        if index == position {
            query += replacement;
        } else {
            query += if index == 0 { "?" } else { "&" };
            query += setting;
        }
    }
    query
}

#[test]
fn a_wrong_separator_is_either_harmless_or_rejected() {
    let mut random = fastrand::Rng::with_seed(1);
    for (start, settings, end) in FORMS.iter().cycle().take(8 * FORMS.len()) {
        let mut settings = settings.to_vec();
        random.shuffle(&mut settings);
        let password = random.choice(PASSWORDS).unwrap();
        let url = |query: &str| format!("{start}{query}{end}").replace('*', password);

        let correct = url(&format!("?{}", settings.join("&")));
        let expected = open(&correct).expect(&correct);

        for (position, setting) in settings.iter().enumerate() {
            let (name, value) = setting.split_once('=').unwrap();
            let separator = if position == 0 { '?' } else { '&' };
            let capitals = format!("{separator}{}={value}", name.to_ascii_uppercase());
            let damaged = SEPARATORS.iter().map(|wrong| format!("{wrong}{setting}"));

            for replacement in damaged.chain([capitals]) {
                let damaged = url(&query(&settings, position, &replacement));
                if let Ok(meaning) = open(&damaged) {
                    assert_eq!(meaning, expected, "{damaged:?}");
                }
            }
        }
    }
}

#[test]
fn a_misplaced_setting_is_rejected_with_the_correct_form() {
    for url in [
        "redis://h?timeout=5?ssl=true",
        "redis://h?timeout=5%26ssl=true",
        #[cfg(feature = "postgres")]
        "postgres://h/d?application_name=websslmode=verify-full",
        #[cfg(feature = "postgres")]
        "postgres://h/d?user=app:password=zq",
        #[cfg(feature = "postgres")]
        "postgres://h?dbname=shop%20password=zq",
        #[cfg(feature = "mysql")]
        "mysql://h/shop?cachePrepStmts=trueprefix=a:",
        "redis://h?client_name=a;db=2",
        "redis://h:6379,password=zq",
        "redis://h:6379,password=zq@zq",
        "redis://u:p@h:1;Password=zq@zq",
        "redis+unix:///run/redis.sock;pass=zq",
        "redis+unix:///run/redis.sock?unknown=1;db=2",
        #[cfg(feature = "postgres")]
        "postgres://h?user=u;password=zq",
        #[cfg(feature = "postgres")]
        "postgres://h?pgbouncer=true?sslmode=require",
        #[cfg(feature = "postgres")]
        "postgres://h/d&sslmode=require",
        #[cfg(feature = "postgres")]
        "postgres://h/d;Pwd = zq",
        #[cfg(feature = "postgres")]
        "postgres://h/d?password=zq?sslmode=verify-full",
        #[cfg(feature = "postgres")]
        "postgres://h/d?application_name=a;sslcrl=x",
        #[cfg(feature = "postgres")]
        "postgres://h/d?application_name=a?prefx=b",
        #[cfg(feature = "mysql")]
        "mysql://h/shop;password=zq",
        #[cfg(feature = "mysql")]
        "mysql://h/shop&password=zq",
        #[cfg(feature = "mysql")]
        "mysql://h/shop?charset=utf8mb4?ssl-mode=VERIFY_IDENTITY",
        #[cfg(feature = "mysql")]
        "mysql://h/shop?charset=utf8mb4prefix=a:",
        #[cfg(feature = "mysql")]
        "mysql://h/shop?cachePrepStmts=true;useSSL=true",
        #[cfg(feature = "etcd")]
        "etcds://h?prefix=/a/cacert=ca.pem",
        #[cfg(feature = "zookeeper")]
        "zookeeper://h/shop;password=zq",
        #[cfg(feature = "kubernetes")]
        "kubernetes://shop?token_file=a;token=zq",
        #[cfg(all(unix, feature = "file"))]
        "file:///srv/a&prefix=anna@example.com",
    ] {
        let error = open(url).expect_err(url);
        assert!(
            error.contains("wrong separator") && error.contains("?prefix=billing"),
            "{url}: {error}"
        );
    }
}

#[test]
fn every_redlock_url_is_checked() {
    let urls = ["redis://h", "redis://i", "redis://j?timeout=5;ssl=true"];
    let source = Source::Redlock(urls.map(str::to_owned).into());
    let error = source.open(StoreConfig::default()).unwrap_err().to_string();
    assert!(error.contains("wrong separator"), "{error}");
}

#[test]
fn the_error_says_what_happens_to_stored_data() {
    let (deleting, encoding) = ("delete the setting instead", "write `%3D` instead");
    for (url, advice) in [
        ("redis://h?timeout=5;ssl=true", None),
        ("redis://h/0&prefix=a:", None),
        ("redis://h?timeout=5;ssl=true;keys=bare", Some(deleting)),
        ("redis://h?prefix=a/keys=bare", Some(encoding)),
        ("redis+unix:///run/redis.sock?Prefix=a:", Some(deleting)),
        #[cfg(feature = "mysql")]
        ("mysql://h/d?charset=utf8mb4?prefix=a:", Some(deleting)),
        #[cfg(feature = "postgres")]
        ("postgres://h?options=-c%20a%3Db?prefix=a", Some(deleting)),
        #[cfg(feature = "postgres")]
        ("postgres://h?schema=a?sslmode=require", Some(encoding)),
        #[cfg(all(unix, feature = "file"))]
        ("file:///srv/locks&prefix=a:", Some(encoding)),
    ] {
        let error = open(url).expect_err(url);
        let found = [deleting, encoding]
            .into_iter()
            .find(|text| error.contains(text));
        assert_eq!(found, advice, "{url}: {error}");
    }
}

#[test]
fn values_may_contain_separators() {
    for url in [
        "redis://u:zq?prefix=zq;keys=zq@h",
        "redis://u:zq@zq;prefix=zq@h",
        "redis://h?prefix=env=prod/key=1:",
        "redis://h?prefix=a/keys%3Dbare",
        "redis-sentinel://h?sentinel_password=zq;token=zq#service",
        #[cfg(feature = "postgres")]
        "postgres://u:zq?sslmode=zq@h/a=b",
        #[cfg(feature = "postgres")]
        "postgres://h?password=zq%3Fsslmode=zq&application_name=a%3Bprefix=b",
        #[cfg(feature = "postgres")]
        "postgres://h?options=-c application_name=a -c search_path=b,c -c d=e?f=g",
        #[cfg(feature = "postgres")]
        "postgres://h?options[app.password]=a&user=CN=app,OU=shop",
        #[cfg(feature = "postgres")]
        "postgres://h?fallback_application_name=service=shop,env=prod",
        #[cfg(feature = "mysql")]
        "mysql://h/d?sessionVariables=sql_mode=ANSI,time_zone=UTC;wait_timeout=9",
        #[cfg(feature = "mysql")]
        "mysql://h/d?charset=a%3Fprefix%3Db&SSL_MODE=required",
        #[cfg(feature = "etcd")]
        "etcd://h,i?prefix=/env=prod/user=bob/",
        #[cfg(feature = "zookeeper")]
        "zookeeper://h,i/env=prod/locks",
        #[cfg(all(unix, feature = "file"))]
        "file:///srv/year=2026/key=1/a,b=c/prefix%3Da",
    ] {
        assert_eq!(open(url).err(), None, "{url}");
    }
}

#[test]
fn unsupported_connection_string_formats_are_explained() {
    for (url, advice) in [
        ("host=h password=zq?prefix=a:", "`name=value`"),
        ("redis-sentinel://h?timeout=5#s&prefix=a:", "before the `#`"),
        #[cfg(feature = "postgres")]
        ("postgres://u:zq@h/d,postgres://u:zq@i/d", "a second URL"),
    ] {
        let error = open(url).expect_err(url);
        assert!(error.contains(advice), "{url}: {error}");
    }
}

#[test]
fn the_reported_prefix_is_the_one_that_the_store_uses() {
    for (url, setting, expected) in [
        ("redis://h", None, Some("lock:")),
        ("redis://h", Some("a:"), Some("a:")),
        ("redis://h?prefix=a%20b:", None, Some("a b:")),
        ("redis://h?prefix=team@eu:", None, Some("team@eu:")),
        ("redis://u:zq@h?prefix=team@eu:", None, Some("team@eu:")),
        ("redis://h?keys=bare&prefix=", None, Some("")),
        ("redis://u:zq?prefix=zq@h", None, Some("lock:")),
        ("redis-sentinel://h?prefix=a:#s", None, Some("a:")),
        ("etcd://h", None, Some("lock:")),
        ("etcd://h:2379?prefix=team@eu:", None, Some("team@eu:")),
        ("zookeeper://h", Some("lock:"), None),
        ("memory://?prefix=a:", None, None),
        #[cfg(feature = "mysql")]
        ("mysql://h/d?prefix=a:&password=zq?zq", None, Some("a:")),
        #[cfg(feature = "mysql")]
        ("mysql://h/d", Some("lock:"), None),
    ] {
        assert_eq!(prefix_in_use(url, setting).as_deref(), expected, "{url}");
    }
}
