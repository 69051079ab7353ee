//! Tests that a lock manager keeps working when its password is rotated.

use std::future::{pending, ready};

use distlock::{Credentials, LockManager};
use harness::cluster::Cluster;
use harness::eventually::eventually;
use harness::sentinel::Guarded;
use harness::server::Server;
use redis::cmd;
use tokio::sync::watch;

use crate::calls::{hold, lock_and_release};
use crate::events::SECRET;
use crate::fixture::{LONG, TIMEOUT, builder};

/// Rotates the password and checks that the lock manager still works. The `set` callback must
/// replace the password of the `app` user and close that user's connections.
async fn rotate(url: String, set: impl AsyncFn(&str)) -> LockManager {
    let (password, current) = watch::channel("first");
    set("first").await;
    let locks = builder(url)
        .credentials(move || ready(Ok(Credentials::new("app", *current.borrow()))))
        .build()
        .await
        .unwrap();
    locks.migrate().await.unwrap();
    let guard = hold(locks.lock("k")).await;
    set("second").await;
    eventually("the old password to fail", async || {
        locks.ping().await.is_err()
    })
    .await;
    password.send_replace("second");
    eventually("the new password to work", async || {
        locks.ping().await.is_ok()
    })
    .await;
    // The watchdog releases this lock over its own connection.
    drop(guard);
    lock_and_release(&locks, "k").await;
    locks
}

async fn rotate_on(url: String, servers: &[Server]) {
    let locks = rotate(url, async |password| {
        for server in servers {
            let rules = [
                "SETUSER",
                "app",
                "on",
                "resetpass",
                &format!(">{password}"),
                "~*",
                "&*",
                "+@all",
            ];
            server.query::<()>(cmd("ACL").arg(&rules)).await.unwrap();
            server
                .query::<()>(cmd("CLIENT").arg(&["KILL", "USER", "app"]))
                .await
                .unwrap();
        }
    })
    .await;
    let (_held, _waiter) = (
        hold(locks.lock("k")).await,
        tokio::spawn(locks.lock("k").wait(LONG).acquire()),
    );
    eventually("a subscription of the user", async || {
        let mut subscribers = String::new();
        for server in servers {
            subscribers += &server
                .query::<String>(cmd("CLIENT").arg(&["LIST", "TYPE", "pubsub"]))
                .await
                .unwrap();
        }
        subscribers.contains("user=app")
    })
    .await;
}

#[tokio::test]
async fn passwords_can_be_rotated_on_each_redis_topology() {
    let servers = [Server::start().await];
    rotate_on(servers[0].url(), &servers).await;
    let guarded = Guarded::start(0).await;
    rotate_on(guarded.url(), &guarded.servers).await;
    let cluster = Cluster::start(1, 0).await;
    rotate_on(cluster.url(), &cluster.nodes).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn passwords_can_be_rotated_on_postgres() {
    let server = harness::postgres::Postgres::options()
        .password("unused")
        .start()
        .await;
    server.run("CREATE ROLE app LOGIN SUPERUSER").await;
    rotate(server.url(), async |password| {
        server
            .run(&format!("ALTER ROLE app PASSWORD '{password}'"))
            .await;
        server
            .run("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'")
            .await;
    })
    .await;
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn passwords_can_be_rotated_on_mysql() {
    let server = harness::mysql::Mysql::start("").await;
    rotate(server.url(), async |password| {
        server
            .run(&format!("ALTER USER app IDENTIFIED BY '{password}'"))
            .await;
        server.disconnect().await;
    })
    .await;
}

/// The ping finds that its connection is closed and reconnects, but the server rejects the old
/// password.
#[cfg(feature = "mysql")]
#[tokio::test]
async fn an_outdated_password_is_reported_on_mysql() {
    let server = harness::mysql::Mysql::start("").await;
    let locks = crate::fixture::connect(&server.url()).await;
    server.run("ALTER USER app IDENTIFIED BY 'another'").await;

    eventually("the server's refusal", async || {
        server.disconnect().await;
        let answer = locks.ping().await;
        answer.is_err_and(|error| error.to_string().contains("Access denied"))
    })
    .await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_broken_credentials_callback_is_reported() {
    let server = Server::start().await;
    for (builder, expected) in [
        (
            builder(server.url()).credentials(async || Err("sealed".into())),
            "callback failed: sealed",
        ),
        (
            builder(server.url()).credentials(async || panic!("on purpose")),
            "callback panicked",
        ),
        (
            builder(server.url())
                .connect_timeout(8 * TIMEOUT)
                .credentials(pending),
            "callback took too long",
        ),
    ] {
        let error = builder.build().await.unwrap_err();
        assert!(
            error.is_transient() && error.to_string().contains(expected),
            "{error}"
        );
    }
    assert!(!format!("{:?}", Credentials::password(SECRET)).contains(SECRET));
}

/// A lazy lock manager judges its URL without connecting.
#[cfg(all(feature = "postgres", feature = "mysql"))]
#[test]
fn a_callback_for_another_machine_needs_a_verified_server_or_a_stated_tls_mode() {
    let files = harness::certificates::Certificates::new();
    let [ca, cert, key] = ["ca.pem", "cert.pem", "key.pem"].map(|name| files.path(name));

    // `127.1` reaches this machine, but distlock doesn't recognize it as a loopback address.
    for (url, is_accepted) in [
        ("postgres://127.1:1/shop", false),
        ("postgres://127.0.0.1:1,127.1:1/shop", false),
        ("postgres://127.1:1/shop?sslmode=allow", false),
        ("postgres://127.1:1/shop?sslmode=prefer&cacert=CA", false),
        ("postgres://127.1:1/shop?ssl=true", false),
        ("postgres://127.1:1/shop?cert=CERT&key=KEY", false),
        ("postgres://localhost:1/shop", true),
        ("postgres://127.1:1/shop?cacert=CA", true),
        ("postgres://127.1:1/shop?sslmode=verify-full", true),
        ("postgres://127.1:1/shop?sslmode=require", true),
        ("postgres://127.1:1/shop?sslmode=disable", true),
        ("mysql://app@127.1:1/shop", false),
        ("mysql://app@127.0.0.1:1,127.1:1/shop", false),
        ("mysql://app@127.1:1/shop?ssl-mode=PREFERRED", false),
        ("mysql://app@127.1:1/shop?useSSL=true", false),
        ("mysql://app@127.1:1/shop?cert=CERT&key=KEY", false),
        ("mysql://app@localhost:1/shop", true),
        ("mysql://app@127.1:1/shop?socket=/nonexistent", true),
        ("mysql://app@127.1:1/shop?cacert=CA", true),
        ("mysql://app@127.1:1/shop?ssl-mode=VERIFY_IDENTITY", true),
        ("mysql://app@127.1:1/shop?ssl-mode=REQUIRED", true),
        ("mysql://app@127.1:1/shop?ssl-mode=DISABLED", true),
    ] {
        let filled = url.replace("CERT", &cert).replace("KEY", &key);
        let filled = filled.replace("=CA", &format!("={ca}"));
        builder(&filled).build_lazy().expect(url);

        let with_callback = builder(&filled).credentials(pending).build_lazy();
        let error = with_callback.err().map(|error| error.to_string());
        assert_eq!(error.is_none(), is_accepted, "{url}: {error:?}");
        assert!(error.is_none_or(|it| it.contains("`credentials`")), "{url}");
    }
}

#[tokio::test]
async fn the_error_of_a_callback_does_not_show_the_secrets_in_its_urls() {
    let server = Server::start().await;
    let fail = async || Err("can't reach https://vault.internal/v1?token=hunter2".into());
    let error = builder(server.url()).credentials(fail).build().await;

    let error = error.unwrap_err().to_string();
    assert!(error.ends_with("https://vault.internal"), "{error}");
}
