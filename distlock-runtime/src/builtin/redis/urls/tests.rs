use super::*;
use crate::builtin::StoreConfig;
use crate::builtin::net::url::random_password;
use crate::builtin::redis::open;

fn read(url: &str) -> Result<String, LockError> {
    let one = |info: &ConnectionInfo| {
        let settings = info.redis_settings();
        let password = settings.password().unwrap_or("-");
        format!(
            "{}/{} {password} {:?}",
            info.addr(),
            settings.db(),
            settings.protocol()
        )
    };
    let all = |infos: &[ConnectionInfo]| infos.iter().map(one).collect::<Vec<_>>().join(", ");
    Ok(match parse(StoreConfig::of(unquoted(url))?.url())? {
        Deployment::One(info) => one(&info),
        Deployment::Service {
            name,
            sentinels,
            primary,
        } => format!("{name}: {} by {}", one(&primary), all(&sentinels)),
        Deployment::Cluster { seeds, template } => {
            format!(
                "{:?} {}",
                seeds.iter().map(Host::to_string).collect::<Vec<_>>(),
                one(&template)
            )
        }
        Deployment::Redlock(servers) => all(&servers),
    })
}

#[test]
fn common_url_forms_are_parsed() {
    for (url, expected) in [
        (" \"VALKEY://h/1\"\r\n", "h:6379/1 - RESP3"),
        #[cfg(feature = "tls-no-provider")]
        (
            "valkeys://:a/b?c#d@h?ssl_cert_reqs=CERT_REQUIRED",
            "h:6379/0 a/b?c#d RESP3",
        ),
        ("valkey+unix:///a@b?pass=c&prefix=p", "/a@b/0 c RESP3"),
        (
            "redis://u:a@b@h?family=0&prefix=p:&protocol=resp2",
            "h:6379/0 a@b RESP2",
        ),
        (
            "redis-sentinel://h,i:5/3?prefix=p#a.b-c_1",
            "a.b-c_1: h:26379/3 - RESP3 by h:26379/0 - RESP2, i:5/0 - RESP2",
        ),
        (
            "redis-sentinel://u:p@[::1]:1?sentinel_password=a@b%40#s",
            "s: ::1:1/0 p RESP3 by ::1:1/0 a@b@ RESP2",
        ),
        (
            "redis-cluster://u:p%40@h,[::1]:7/?protocol=resp2",
            r#"["h:6379", "[::1]:7"] h:6379/0 p@ RESP2"#,
        ),
        (
            "Redlock://u:p@a,B:1,c/2?protocol=2",
            "a:6379/2 p RESP2, b:1/2 p RESP2, c:6379/2 p RESP2",
        ),
    ] {
        assert_eq!(read(url).unwrap(), expected);
    }
}

#[test]
fn url_errors_name_the_cause_without_showing_a_possible_password() {
    for (url, cause) in [
        ("redis://h?db=2", "`db`"),
        ("redis://h?ssl=True", "`rediss://`"),
        ("redis://h?ssl_cert_reqs=none", "?cacert="),
        ("redis://h/#insecure", "?cacert="),
        ("redis://u:a@b/secret@h", "percent-encode"),
        (
            "redis-cluster://u:secret@h1,,h2",
            "server 2 in the URL has no host name",
        ),
        (
            "redis-cluster://u:secret@h1,h1:6379",
            "number 2 is a duplicate",
        ),
        ("redis-cluster://u:secret@h1/3", "only database 0"),
        (
            "redis-cluster://h1#secret",
            "only allowed in a `redis-sentinel://`",
        ),
        (
            "redis-sentinel://u:secret@h1,h2/0",
            "service name is missing",
        ),
        (
            "redis-sentinel://h1#s?sentinel_password=secret",
            "before the service name",
        ),
        ("redis-sentinel://h1#my service", "may only contain"),
        (
            "redis-sentinel://u:secret@h1,h2:0#s",
            "server 2 in the URL has an invalid port (must be between 1 and 65535)",
        ),
        (
            "redis-sentinel://u:secret@h1,h2:99999#s",
            "server 2 in the URL has an invalid port",
        ),
        (
            "redis-sentinel://u:secret@::1#s",
            "server 1 in the URL has no host name",
        ),
        (
            "redis-sentinel://u:secret@h1/secret#s",
            "Invalid database number",
        ),
        (
            "redis-sentinel://h1?protocol=secret#s",
            "must be `resp2` or `resp3`",
        ),
        (
            "redis-sentinel://h1?sentinel_pasword=secret#s",
            "`sentinel_pasword` is not supported",
        ),
        (
            "redis-sentinel://h1?sentinel_password=#s",
            "`sentinel_password` parameter is empty",
        ),
        (
            "redis-sentinel://h1?sentinel_password=secret&sentinel_password=b#s",
            "more than once",
        ),
        (
            "redis-sentinel://h1?sentinel_user=secret#s",
            "without a `sentinel_password`",
        ),
        (
            "redlock://u:secret@a,u:secret@b,u:secret@c",
            "before the first host",
        ),
        (
            "redlock://secret:x,b,c",
            "server 1 in the URL has an invalid port",
        ),
        ("redlock://secret,secret,c", "is a duplicate"),
        ("redlock://", "server 1 in the URL has no host name"),
    ] {
        let text = read(url).unwrap_err().to_string();
        assert!(
            text.contains(cause) && !text.contains("secret"),
            "{url}: {text}"
        );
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
            let store = StoreConfig::of(&url).and_then(|config| open(&config));
            assert!(!format!("{store:?}").contains("zq"), "{url}: {store:?}");
            assert!(
                store.is_ok() || password.contains('@') || form.contains('?'),
                "{url}: {store:?}"
            );
        }
    }
}
