//! Tests which Redis URLs are accepted, and which errors are returned when connecting fails.

use super::*;

#[tokio::test]
async fn a_lock_can_be_acquired_over_a_unix_socket() {
    let server = Server::options().unix_socket().start().await;
    let _guard = connect(&server.unix_url())
        .await
        .lock("k")
        .acquire()
        .await
        .unwrap();
    assert_eq!(server.keys().await, ["lock:{k}"]);
}

#[tokio::test]
async fn invalid_urls_are_rejected_without_leaking_the_password() {
    let urls = [
        "",
        "127.0.0.1:6379",
        "http://u:secret@127.0.0.1",
        "redis://",
        "redis://u:secret@127.0.0.1:99999",
        "redis://u:secret@127.0.0.1/zero",
        "redis://u:secret@127.0.0.1?protocol=resp4",
        "redis://u:secret@127.0.0.1#orders",
        "redis://u:secret@127.0.0.1,127.0.0.2",
        "redis://127.0.0.1?protocl=secret",
        "redis-cluster://u:secret@127.0.0.1/3",
        "redis-cluster://u:secret@127.0.0.1,u:secret@127.0.0.2",
        "redis-sentinel://u:secret@127.0.0.1",
        "redis-sentinel://u:secret@127.0.0.1:secret#orders",
        "redis-sentinel://127.0.0.1/0#orders?sentinel_password=secret",
    ];
    for url in urls {
        let error = builder(url).build().await.expect_err(url);
        assert!(
            matches!(error, LockError::InvalidOption { option: "url", .. }),
            "{url}: {error:?}"
        );
        let text = format!("{error} {error:?}");
        assert!(
            !text.contains("secret"),
            "{url}: the password is in the text: {text}"
        );
    }
}

/// The error message must include the reason why the server can't be reached.
#[tokio::test]
async fn the_error_for_a_bad_address_includes_its_cause() {
    let error = builder("redis+unix:///no/such/socket")
        .build()
        .await
        .unwrap_err()
        .to_string();
    assert!(!error.contains("refused"), "nobody refused: {error}");
    let error = builder("redis://no-such-host.invalid")
        .build()
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("lookup") || error.contains("resolve") || error.contains("not known"),
        "no reason: {error}"
    );
}

#[tokio::test]
async fn the_error_mentions_maxclients_if_the_server_has_too_many_connections() {
    let server = Server::start().await;
    let mut only = redis::Client::open(server.url())
        .unwrap()
        .get_multiplexed_async_connection()
        .await
        .unwrap();
    let limit = cmd("CONFIG")
        .arg("SET")
        .arg("maxclients")
        .arg(1)
        .query_async::<()>(&mut only)
        .await;
    limit.unwrap();
    let error = builder(server.url()).build().await.unwrap_err().to_string();
    assert!(
        error.contains("max number of clients") || error.contains("`maxclients`"),
        "{error}"
    );
}

#[cfg(feature = "tls")]
#[tokio::test]
#[ignore = "races a clock"]
async fn using_tls_with_a_plaintext_server_returns_a_clear_error() {
    let server = Server::start().await;
    let builder = builder(server.url().replace("redis://", "rediss://"));
    let error = builder
        .connect_timeout(Duration::from_millis(300))
        .build()
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("(TLS)") && error.contains("TLS may not be enabled on this port"),
        "{error}"
    );
}

#[tokio::test]
async fn the_error_for_a_frozen_or_dead_server_includes_its_address() {
    let server = Server::start().await;
    server.freeze();
    let frozen = soon("the connect timeout", LockManager::connect(server.url()))
        .await
        .unwrap_err();
    server.kill();
    let dead = builder(server.url()).build().await.unwrap_err();
    assert!(dead.to_string().contains("refused"), "{dead}");
    for error in [frozen, dead] {
        assert!(
            error.is_transient() && error.to_string().contains(&server.address()),
            "{error}"
        );
    }
}

#[tokio::test]
async fn a_wrong_password_is_a_permanent_error() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let mut admin = redis::Client::open(server.url())
        .unwrap()
        .get_connection()
        .unwrap();
    cmd("CONFIG")
        .arg(&["SET", "requirepass", "new"])
        .exec(&mut admin)
        .unwrap();
    cmd("CLIENT")
        .arg(&["KILL", "TYPE", "normal"])
        .exec(&mut admin)
        .unwrap();
    let changed = soon("the call", manager.lock("k").retry(u32::MAX).acquire())
        .await
        .unwrap_err();
    let wrong = builder(format!("redis://:wrong@{}", server.address()))
        .build()
        .await
        .unwrap_err();
    for (error, code) in [(changed, "NOAUTH"), (wrong, "WRONGPASS")] {
        assert!(
            !error.is_transient() && error.to_string().contains(code),
            "{error}"
        );
    }
}

/// The connections may take ten seconds to close. Killing the clients leaves a request with an
/// unknown outcome, and the watchdog keeps its connection open for ten seconds after such a
/// request.
#[tokio::test]
async fn a_dropped_manager_closes_its_connections() {
    let server = Server::start().await;
    for query in ["", "?protocol=resp2"] {
        let manager = connect(&format!("{}{query}", server.url())).await;
        server.kill_clients("normal").await;
        lock_and_release(&manager, "k").await;
    }
    eventually("only our own connection", async || {
        statistic(&server, "connected_clients").await == 1
    })
    .await;
}

#[tokio::test]
async fn a_url_with_quotes_and_an_unescaped_password_connects() {
    let server = Server::options()
        .user("app on >a/b?c#d@e ~* +@all")
        .start()
        .await;
    lock_and_release(
        &connect(&format!(
            "\"Valkey://app:a/b?c#d@e@{}?family=0\"\n",
            server.address()
        ))
        .await,
        "k",
    )
    .await;
}
