//! Tests that passwords never appear in errors, their causes, `Debug` output or log events.

use crate::events::SECRET;
use std::error::Error;
use std::fmt::{Debug, Write};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use super::*;

/// The password in plain form. `ENCODED` is the same password, percent-encoded for use in a URL.
const PASSWORD: &str = "p@s3cr3t/%:#?";

const ENCODED: &str = "p%40s3cr3t%2F%25%3A%23%3F";

/// Formats an error and all of its causes with both `Display` and `Debug`.
fn all_of(error: &LockError) -> String {
    let mut text = format!("{error} {error:?} {error:#?}");
    let mut cause = error.source();
    while let Some(error) = cause {
        write!(text, " {error} {error:?} {error:#?}").unwrap();
        cause = error.source();
    }
    text
}

fn is_kept(what: &str, text: &str) {
    assert!(!text.contains(SECRET), "{what}: the password shows: {text}");
}

fn shows_nothing(what: &str, thing: &dyn Debug) {
    is_kept(what, &format!("{thing:?} {thing:#?}"));
}

fn brief(url: &str) -> LockManagerBuilder {
    builder(url).connect_timeout(3 * TIMEOUT)
}

/// Asserts that connecting fails without leaking the password, and returns the error text.
async fn fails(what: &str, url: &str) -> String {
    let builder = brief(url);
    shows_nothing(what, &builder);
    let text = all_of(
        &builder
            .build()
            .await
            .err()
            .unwrap_or_else(|| panic!("{what}: it connects")),
    );
    is_kept(what, &text);
    text
}

/// Starts a server with a user who has `PASSWORD` and all permissions.
async fn server() -> Server {
    Server::options()
        .user(&format!("holder on >{PASSWORD} ~* &* +@all"))
        .start()
        .await
}

/// Starts a server that doesn't speak the Redis protocol.
async fn stranger() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(
                async move { client.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await },
            );
        }
    });
    address
}

/// The other tests in this module rely on a check that scans all log events for secrets. This test
/// shows that the check can fail.
#[tokio::test]
async fn the_log_check_detects_a_leaked_secret() {
    events::capture_logs();
    tracing::info!(target: "secrets::selftest", "this is {SECRET}");
    assert!(
        events::leaked_secrets()
            .iter()
            .any(|leak| leak.contains("this is"))
    );
}

fn nothing_was_told() {
    let leaks = events::leaked_secrets();
    let leaks: Vec<_> = leaks
        .iter()
        .filter(|leak| !leak.contains("this is"))
        .collect();
    assert!(leaks.is_empty(), "the log has a password: {leaks:?}");
}

#[tokio::test]
#[ignore = "races a clock"]
async fn connection_errors_do_not_leak_passwords() {
    events::capture_logs();
    let server = server().await;
    let (at, closed) = (server.address(), free_port());
    let frozen = Server::start().await;
    frozen.freeze();
    let told = fails(
        "a wrong password",
        &format!("redis://holder:{ENCODED}x@{at}"),
    )
    .await;
    assert!(told.contains("WRONGPASS"), "{told}");
    fails(
        "a user that there is not",
        &format!("redis://nobody:{ENCODED}@{at}"),
    )
    .await;
    fails(
        "no such database",
        &format!("redis://holder:{ENCODED}@{at}/99"),
    )
    .await;
    fails(
        "a refused connection",
        &format!("redis://u:{ENCODED}@127.0.0.1:{closed}"),
    )
    .await;
    fails(
        "a silent server",
        &format!("redis://u:{ENCODED}@{}", frozen.address()),
    )
    .await;
    fails(
        "a name that nobody has",
        &format!("redis://u:{ENCODED}@no-such-host.invalid"),
    )
    .await;
    fails(
        "no server of Redis",
        &format!("redis://u:{ENCODED}@{}", stranger().await),
    )
    .await;
    fails(
        "no socket",
        &format!("redis+unix:///no/such/socket?pass={ENCODED}"),
    )
    .await;
    fails(
        "no sentinel",
        &format!("redis-sentinel://u:{ENCODED}@127.0.0.1:{closed}#s"),
    )
    .await;
    let sentinel = format!("?sentinel_user=u&sentinel_password={ENCODED}");
    fails(
        "a server for a sentinel",
        &format!("redis-sentinel://u:{ENCODED}@{at}{sentinel}#s"),
    )
    .await;
    #[cfg(feature = "tls")]
    fails("no TLS", &format!("rediss://u:{ENCODED}@{at}")).await;
    nothing_was_told();
}

/// A server that doesn't support `HELLO` echoes the whole command in its error message, including
/// the password: `HELLO 3 AUTH <user> <password>`.
#[tokio::test]
#[ignore = "races a clock"]
async fn the_password_does_not_leak_if_the_server_echoes_the_hello_command_in_an_error() {
    events::capture_logs();
    let old = Server::options().user(&format!("holder on >{PASSWORD} ~* &* +@all"));
    let old = old.directive("rename-command", "HELLO ").start().await;
    let at = old.address();
    for url in [
        format!("redis://holder:{ENCODED}@{at}"),
        format!("redis-cluster://holder:{ENCODED}@{at}"),
        format!(
            "redlock://holder:{ENCODED}@{at},127.0.0.1:{},127.0.0.1:{}",
            free_port(),
            free_port()
        ),
    ] {
        let told = fails(&url, &url).await;
        assert!(told.contains("?protocol=resp2"), "what to do? {told}");
    }
    connect(&format!("redis://holder:{ENCODED}@{at}?protocol=resp2")).await;
    nothing_was_told();
}

#[tokio::test]
#[ignore = "races a clock"]
async fn invalid_urls_do_not_leak_passwords() {
    events::capture_logs();
    for password in [
        PASSWORD, ENCODED, "s3cr3t", "s3cr3t@", "@s3cr3t", "s3cr3t%", "[s3cr3t]",
    ] {
        for url in [
            format!("http://u:{password}@h"),
            format!("u:{password}@h"),
            format!("redis://u:{password}@"),
            format!("redis://u:{password}@h:99999"),
            format!("redis://u:{password}@h/zero"),
            format!("redis://u:{password}@h?protocol=resp4"),
            format!("redis://u:{password}@[h"),
            format!("redis+unix://h?db=x&pass={password}"),
            format!("memory://{password}"),
            format!("redis-sentinel://u:{password}@h"),
            format!("redis-sentinel://u:{password}@h,h#s"),
            format!(
                "redis-sentinel://u:{password}@h?sentinel_password={password}&sentinel_password=x#s"
            ),
            format!("redis-sentinel://h?sentinel_pass={password}#s"),
            format!("redis-sentinel://h#s?sentinel_password={password}"),
        ] {
            let builder = brief(&url);
            shows_nothing(&url, &builder);
            // Building may succeed, because some passwords turn the invalid URL into a valid one
            // with a meaningless address.
            if let Err(error) = builder.build().await {
                is_kept(&url, &all_of(&error));
            }
        }
    }
    nothing_was_told();
}

#[tokio::test]
#[ignore = "races a clock"]
async fn errors_after_connecting_do_not_leak_passwords() {
    events::capture_logs();
    let server = server().await;
    let manager = connect(&format!("redis://holder:{ENCODED}@{}", server.address())).await;
    let guard = manager.lock("k").acquire().await.unwrap();
    shows_nothing(
        "a manager and what it gives",
        &(&manager, &guard, guard.lease(), manager.lock("k")),
    );
    shows_nothing("a store", &manager.store());
    let mut errors = vec![manager.lock("k").retry(1).acquire().await.unwrap_err()];
    server
        .query::<()>(cmd("LPUSH").arg(redis_key("list")).arg(1))
        .await
        .unwrap();
    errors.push(manager.lock("list").retry(1).acquire().await.unwrap_err());
    let call = Call::holding(&manager, "lost", SHORT_TTL).await;
    server
        .query::<()>(cmd("ACL").arg("SETUSER").arg("holder").arg("-evalsha"))
        .await
        .unwrap();
    errors.push(
        manager
            .lock("l")
            .fencing_token(true)
            .acquire()
            .await
            .unwrap_err(),
    );
    server.kill();
    errors.push(manager.lock("l").retry(2).acquire().await.unwrap_err());
    errors.push(
        manager
            .lock("l")
            .wait(Duration::from_millis(200))
            .acquire()
            .await
            .unwrap_err(),
    );
    errors.push(
        manager
            .lock_all(["l", "m"])
            .fencing_token(true)
            .acquire()
            .await
            .unwrap_err(),
    );
    errors.push(guard.release().await.unwrap_err());
    let lost = call.ended().await.unwrap_err();
    shows_nothing("a loss", &lost);
    server.restart().await;
    server
        .query::<()>(cmd("ACL").arg("SETUSER").arg("holder").arg("resetpass"))
        .await
        .unwrap();
    let refused = async || {
        manager
            .lock("k")
            .acquire()
            .await
            .is_err_and(|error| !error.is_transient())
    };
    eventually("the password to be refused", refused).await;
    errors.push(manager.lock("k").acquire().await.unwrap_err());
    for error in errors {
        is_kept("an error", &all_of(&error));
    }
    manager.shutdown(Duration::ZERO).await;
    nothing_was_told();
}

#[tokio::test]
#[ignore = "races a clock"]
async fn sentinel_setups_do_not_leak_passwords() {
    events::capture_logs();
    // Avoid `#` here, because it would start a comment in a Redis config file.
    let passwords = Passwords {
        servers: Some("server-s3cr3t"),
        sentinels: Some("sentinel-s3cr3t"),
        user: None,
    };
    let options = Server::options()
        .password("server-s3cr3t")
        .directive("masterauth", "server-s3cr3t");
    let guarded = Guarded::start_with(0, options, passwords).await;
    let url = |server: &str, sentinel: &str| {
        format!(
            "redis-sentinel://:{server}@{}?sentinel_password={sentinel}#{SERVICE}",
            guarded.hosts()
        )
    };
    let manager = connect(&url("server%2Ds3cr3t", "sentinel%2Ds3cr3t")).await;
    shows_nothing("a manager", &(&manager, manager.store()));
    for wrong in [
        url("server-s3cr3t", "wrong-s3cr3t"),
        url("wrong-s3cr3t", "sentinel-s3cr3t"),
    ] {
        assert!(
            fails("a wrong password", &wrong)
                .await
                .contains("WRONGPASS")
        );
    }
    assert!(
        fails("no password", &guarded.url())
            .await
            .contains("NOAUTH")
    );

    for sentinel in &guarded.sentinels {
        sentinel.kill();
    }
    fails("no sentinel", &url("server-s3cr3t", "sentinel-s3cr3t")).await;
    nothing_was_told();
}

#[tokio::test]
#[ignore = "races a clock"]
async fn redlock_setups_do_not_leak_passwords() {
    let options = Server::options().user("locker on >geheim resetkeys ~lock:* +@all");
    let mut servers = Vec::new();
    for _ in 0..3 {
        servers.push(options.clone().start().await);
    }
    let hosts: Vec<String> = servers.iter().map(Server::address).collect();
    let urls = hosts
        .iter()
        .map(|host| format!("redis://locker:geheim@{host}"));
    let redlock = base_builder().redlock(urls);
    let mut texts = vec![format!("{redlock:?}")];
    let manager = redlock.build().await.unwrap();
    texts.push(format!("{manager:?} {:?}", manager.store()));
    manager
        .lock("k")
        .acquire()
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    servers.iter().for_each(Server::kill);
    let error = manager.lock("k").acquire().await.unwrap_err();
    texts.extend([error.to_string(), format!("{error:?}")]);
    let list = hosts.join(",");
    for url in [
        format!("redlock://locker:geheim@{list}"),
        format!("redlock://locker:geheim@{list}/x"),
        format!("redlock://locker:geheim@{},{}", hosts[0], hosts[0]),
        format!("redlock://locker:geheim@{}", hosts[0]),
        format!("redlock://locker:ge/geheim@{list}"),
        format!("redlock://locker:ge?geheim@{list}"),
        format!("redlock://locker:ge,geheim@{list}"),
        format!("redlock://locker:ge@geheim@{list}"),
        format!("redlock://locker:ge#geheim@{list}"),
        format!("redlock://locker:geheim@{},:1,b", hosts[0]),
    ] {
        let error = builder(url)
            .connect_timeout(Duration::from_millis(300))
            .build()
            .await;
        let error = error.unwrap_err();
        texts.extend([error.to_string(), format!("{error:?}")]);
    }
    for text in texts {
        assert!(!text.contains("geheim"), "{text}");
    }
}
