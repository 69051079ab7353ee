//! These tests open stores but never connect, because a store sends nothing until it is used.

use self::Outcome::{Fails, Prefix};
use crate::builtin::StoreConfig;
use crate::builtin::registry::{Source, prefix_in_use};

enum Outcome {
    /// The store opens with this prefix, which is empty if the store has none.
    Prefix(&'static str),
    /// The error contains this text.
    Fails(&'static str),
}

const EQUALS: Outcome = Fails("`%3D`");

/// Each part of a password contains `zq`, which no message may show.
#[rustfmt::skip]
const URLS: &[(&str, Outcome)] = &[
    // A file or a terminal adds these characters.
    ("\u{feff}redis://h?prefix=a:\r\n", Prefix("a:")),
    (" \"redis://h?prefix=a:\"\n", Prefix("a:")),
    ("redis://h?prefix=a: # billing", Fails("`%23`")),
    // Ordinary names, and the encoded forms of others.
    ("redis://h?prefix=my app:", Prefix("my app:")),
    ("redis://h?prefix=é:", Prefix("é:")),
    ("redis://h?prefix=bob's$app/100%:", Prefix("bob's$app/100%:")),
    ("redis://u:zq@h?prefix=team@eu:", Prefix("team@eu:")),
    ("redis://h?prefix=%22env%3Dprod%20", Prefix("\"env=prod ")),
    ("redis://h?keys=bare&prefix=", Prefix("")),
    ("redis-sentinel://h?prefix=a:#s", Prefix("a:")),
    // Stray characters in a name.
    ("redis://h?prefix=a: &timeout=5", Fails("`%20`")),
    ("redis://h?prefix=a:\r&timeout=5", Fails("`%0D`")),
    ("redis://h?prefix=a:\"", Fails("`%22`")),
    ("redis://h?prefix='a:'&timeout=5", Fails("`%27`")),
    ("redis://h?prefix=“a:”", Fails("`%E2%80%9C`")),
    ("redis://h?prefix=${APP}:", Fails("`%24`")),
    ("redis://h?prefix=%DB_NAME%:", Fails("as `%25`")),
    ("redis://h?prefix=a%3A50%", Fails("`%25` for each `%` that isn't followed by two hex")),
    ("redis://h?prefix=a%3A50%25", Prefix("a:50%")),
    ("file:///srv/my%20app/100%", Fails("`%25` for each `%` that isn't followed by two hex")),
    ("postgres://h?schema={{app}}", Fails("`%7B`")),
    ("zookeeper://h/$(APP)", Fails("`%24`")),
    ("file:///srv/locks\r?prefix=a:", Fails("`%0D`")),
    // Values that ordinarily contain `=`.
    ("redis://u:zq?prefix=zq;zq=@h", Prefix("lock:")),
    ("redis-sentinel://h?sentinel_password=zq=zq/zq=#s", Prefix("lock:")),
    ("mysql://h/d?password=zq/zq==&prefix=a:", Prefix("a:")),
    ("postgres://h?password=zq;zq=&prefix=a", Prefix("a")),
    ("postgres://h?options=-cstatement_timeout=5000", Prefix("")),
    ("postgres://h?options=-c a=b,c -c d=e%20-cf=g&options[h]=i", Prefix("")),
    // Any other `=`.
    ("redis://h?prefix=env=prod:", EQUALS),
    ("redis://h?timeout=5?ssl=true", EQUALS),
    ("redis://h?timeout=5%26ssl=true", EQUALS),
    ("redis://h??prefix=a:", EQUALS),
    ("redis://h/0&prefix=a:", EQUALS),
    ("redis://h:6379,password=zq@zq", EQUALS),
    ("redis+unix:///run/redis.sock;pass=zq", EQUALS),
    ("postgres://h/d?user=app?password=zq", EQUALS),
    ("postgres://h/d?password=zq?sslmode=verify-full", EQUALS),
    ("postgres://h/d?password=zq=;sslmode=require", EQUALS),
    ("postgres://h/d?options=-ca=b?password=zq=", EQUALS),
    ("postgres://h/d?application_name=websslmode=require", EQUALS),
    ("mysql://h/d?charset=utf8mb4?ssl-mode=VERIFY_IDENTITY", EQUALS),
    ("mysql://h/d?charset=utf8mb4&amp;unixSocket=/s", EQUALS),
    ("mysql://h/d;password=zq", EQUALS),
    ("etcds://h?prefix=/a/cacert=ca.pem", EQUALS),
    ("zookeeper://h/shop;password=zq", EQUALS),
    ("kubernetes://shop?token_file=a;token=zq", EQUALS),
    ("file:///srv/a&prefix=anna@example.com", EQUALS),
    // The error says where the `=` is.
    ("redis://h,password=zq@zq", Fails("in the login")),
    ("redis://u:zq@h/0;password=zq", Fails("in the host or path")),
    ("file:///srv/a=b@c", Fails("in the host or path")),
    ("redis://h?timeout=5&prefix=zq=zq", Fails("in parameter number 2")),
    // Other forms.
    ("file:///srv/locks&?prefix=a:", Fails("`%26`")),
    ("redis://h?Prefix=a:", Fails("`Prefix` is not supported")),
    ("redis+unix:///run/redis.sock?Prefix=a:", Fails("lowercase")),
    ("host=h password=zq", Fails("`name=value`")),
    ("redis-sentinel://h?timeout=5#s&prefix=a:", Fails("before the `#`")),
    ("postgres://u:zq@h/d,postgres://u:zq@i/d", Fails("a second URL")),
];

#[test]
fn a_url_is_either_understood_or_rejected_with_its_fix() {
    for (url, expected) in URLS {
        let store = Source::Url((*url).to_owned()).open(StoreConfig::default());
        let shown = format!("{store:?}");
        assert!(!shown.contains("zq"), "{url:?} shows its password: {shown}");

        // These rows need a store that this build or this system doesn't have.
        if shown.contains("requires distlock's") || cfg!(windows) && url.contains(":///") {
            continue;
        }

        match expected {
            Fails(fix) => assert!(store.is_err() && shown.contains(fix), "{url:?}: {shown}"),
            Prefix(prefix) => {
                assert!(store.is_ok(), "{url:?}: {shown}");
                let found = prefix_in_use(url, None).unwrap_or_default();
                assert_eq!(found, *prefix, "{url:?}");
            }
        }
    }
}

#[test]
fn every_percent_sign_of_a_setting_must_be_encoded() {
    let error = super::check_setting("prefix", "a%3A50%").unwrap_err();
    assert!(error.contains("every \"%\" becomes `%25`"), "{error}");
}

#[test]
fn every_redlock_url_is_checked() {
    let urls = ["redis://h", "redis://i", "redis://j?timeout=5;ssl=true"];
    let source = Source::Redlock(urls.map(str::to_owned).into());
    let error = source.open(StoreConfig::default()).unwrap_err().to_string();
    assert!(error.contains("`%3D`"), "{error}");
}
