//! Valkey 9 and Redis 8, which compare and delete, or compare and set, in one command.

use std::time::Duration;

use distlock::{LockError, LockManager, Mode, ServerCheck};
use redis::cmd;
use rstest::rstest;

use crate::calls::{Call, FOR_EVER, brisk, connect, redis_key, sees_renewals};
use harness::eventually::{eventually, soon};
use harness::proxy::{Proxy, Trip};
use harness::server::{Options, Server};

const LONG: Duration = Duration::from_secs(60);

/// How often clients have called a command, and how often the server has refused it.
async fn calls(server: &Server, command: &str) -> (u64, u64) {
    let stats = server.info("commandstats").await.unwrap();
    let line = stats.lines().find(|line| line.starts_with(&format!("cmdstat_{command}:"))).unwrap_or_default();
    let field = |name: &str| {
        let value = line.split([':', ',']).find_map(|field| field.strip_prefix(name));
        value.map_or(0, |value| value.parse().unwrap())
    };
    (field("calls="), field("rejected_calls="))
}

async fn take_and_free(server: &Server, url: &str) {
    let locks = connect(url).await;
    for _ in 0..3 {
        locks.lock("k").acquire().await.unwrap().release().await.unwrap();
        locks.lock("k").wait(LONG).acquire().await.unwrap().release().await.unwrap();
    }
    assert_eq!(server.get(&redis_key("k")).await, None);
}

#[rstest]
#[case::valkey(Options::default().valkey())]
#[case::redis_8(Options::default().redis_8())]
#[tokio::test]
async fn a_lock_that_a_reader_took_over_is_lost(#[case] options: Options) {
    let server = options.start().await;
    let (locks, other) = (connect(&server.url()).await, connect(&server.url()).await);
    let call = locks.lock("k").ttl(FOR_EVER).run(async {
        server.del(&redis_key("k")).await;
        other.lock("k").mode(Mode::Read).acquire().await
    });
    assert!(matches!(call.await, Err(LockError::Lost { .. })));
}

#[rstest]
#[case::valkey(Options::default().valkey())]
#[case::redis_8(Options::default().redis_8())]
#[tokio::test]
async fn a_missing_key_pattern_is_named(#[case] options: Options) {
    let server = options.user("locks on >password ~other:* &* +@all").start().await;
    let locks = connect(&format!("redis://locks:password@{}", server.address())).await;
    let error = locks.lock("k").acquire().await.unwrap_err().to_string();
    assert!(error.contains("`~lock:*`"), "{error}");
}

#[rstest]
#[case::valkey(Options::default().valkey(), "delifeq")]
#[case::redis_8(Options::default().redis_8(), "delex")]
#[tokio::test]
async fn a_free_lock_needs_no_script(#[case] options: Options, #[case] command: &str) {
    let server = options.start().await;
    take_and_free(&server, &server.url()).await;
    assert_eq!(calls(&server, command).await, (6, 0));
    assert_eq!(calls(&server, "evalsha").await, (0, 0));
}

/// A proxy may close a connection over which it gets a command that it doesn't know.
#[tokio::test]
async fn over_the_older_protocol_no_server_is_asked_what_it_can_do() {
    let server = Server::options().valkey().start().await;
    take_and_free(&server, &format!("{}?protocol=resp2", server.url())).await;
    assert_eq!(calls(&server, "hello").await, (0, 0));
}

#[tokio::test]
async fn a_lock_that_others_wait_for_is_handed_over() {
    let server = Server::options().valkey().start().await;
    let (holder, waiter) = (connect(&server.url()).await, connect(&server.url()).await);
    let guard = holder.lock("k").ttl(LONG).acquire().await.unwrap();
    let waiting = tokio::spawn(waiter.lock("k").wait(LONG).acquire());
    let line = format!("{}:line", redis_key("k"));
    eventually("the call to wait", async || server.exists(&line).await).await;
    guard.release().await.unwrap();
    soon("the waiting call", waiting).await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test]
async fn a_user_without_the_right_releases_by_script() {
    let user = Options::default().valkey().user("locks on >password ~* &* +@all -delifeq");
    let server = user.start().await;
    take_and_free(&server, &format!("redis://locks:password@{}", server.address())).await;
    assert_eq!(calls(&server, "delifeq").await, (0, 1), "it is given up after one refusal");
}

async fn without_lua() -> Server {
    let server = Server::options().valkey().directive("enable-module-command", "yes").start().await;
    server.query::<()>(cmd("MODULE").arg("UNLOAD").arg("lua")).await.unwrap();
    server
}

#[tokio::test]
async fn missing_lua_is_logged() {
    crate::events::listen();
    let server = without_lua().await;
    connect(&server.url()).await;
    crate::inspecting::once(&server, ServerCheck::Scripts, "load its module for Lua");
}

#[tokio::test]
async fn plain_locks_work_on_a_valkey_without_lua() {
    let server = without_lua().await;
    take_and_free(&server, &server.url()).await;
    let locks = connect(&server.url()).await;
    let call = Call::holding(&locks, "k", Duration::from_millis(900)).await;
    sees_renewals(&server, "k", 1).await;
    // The second try has to know what the first one has left.
    let retries = tokio::spawn(locks.lock("k").retry(1_000).backoff(brisk()).acquire());
    call.finished().await.unwrap();
    let guard = soon("the call with retry", retries).await.unwrap().unwrap();
    let error = locks.lock("k").wait(LONG).acquire().await.unwrap_err();
    assert!(!error.is_transient() && error.to_string().contains("Lua"), "{error}");
    guard.release().await.unwrap();
}

#[tokio::test]
async fn a_request_that_comes_late_leaves_no_lock_without_lua() {
    let server = without_lua().await;
    let link = Proxy::start(&server).await;
    let builder = LockManager::builder().url(link.url()).command_timeout(Duration::from_millis(300));
    let locks = builder.build().await.unwrap();
    link.arm(&redis_key("k"), 0, Trip::Late(Duration::from_millis(450)));
    locks.lock("k").ttl(FOR_EVER).acquire().await.unwrap_err();
    eventually("the late request", async || calls(&server, "set").await.0 > 0).await;
    eventually("its release", async || !server.exists(&redis_key("k")).await).await;
}

#[tokio::test]
async fn a_release_over_a_closed_connection_is_repeated_without_lua() {
    let server = without_lua().await;
    let link = Proxy::start(&server).await;
    let locks = connect(&link.url()).await;
    let guard = locks.lock("k").acquire().await.unwrap();
    link.arm(&redis_key("k"), 0, Trip::Reset);
    guard.release().await.unwrap();
    assert!(!server.exists(&redis_key("k")).await);
}
