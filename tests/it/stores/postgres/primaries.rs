//! Which server gets the connections when a URL leads to several.

use std::time::{Duration, Instant};

use distlock::LockManager;
use harness::eventually::{eventually, soon};
use harness::postgres::{Pooler, Postgres};
use harness::proxy::Proxy;
use rstest::rstest;
use tokio::time::sleep;
use tracing::Level;

use super::locks;
use crate::calls::{SHORT_TTL, hold, lock_and_release};
use crate::events::{capture_logs, logs_containing};
use crate::fixture::{LONG, builder};

/// After this long without a request, a lock manager checks the other hosts before its next one.
const IDLE_TIME: Duration = Duration::from_secs(8);

/// Starts a primary with distlock's tables, and an asynchronous standby. The user `app` can't read
/// the timeline.
async fn pair() -> (Postgres, Postgres) {
    capture_logs();
    let primary = Postgres::start().await;
    primary.run(&distlock::postgres::migration("public")).await;
    primary
        .run(
            "CREATE ROLE app LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO app;
             REVOKE EXECUTE ON FUNCTION pg_walfile_name, pg_current_wal_lsn, pg_control_system,
                pg_control_recovery, pg_control_checkpoint FROM PUBLIC",
        )
        .await;

    let standby = primary.standby(false).await;
    (primary, standby)
}

fn url(user: &str, first: &str, second: &str) -> String {
    format!("postgres://{user}@{first},{second}/postgres")
}

async fn connect(user: &str, first: &Postgres, second: &Postgres) -> LockManager {
    let url = url(user, &first.address(), &second.address());
    builder(url).build().await.unwrap()
}

/// Returns whether a new lock is granted, and by this server.
async fn locks_on(locks: &LockManager, server: &Postgres) -> bool {
    let key = uuid::Uuid::new_v4().to_string();
    let Ok(_guard) = locks.lock(&key).acquire().await else {
        return false;
    };

    let row = format!("SELECT FROM distlock_locks WHERE key = '{key}'");
    !server.query(&row).await.is_empty()
}

async fn until_on(locks: &LockManager, server: &Postgres) {
    eventually("a lock on the server", || locks_on(locks, server)).await;
}

/// Returns the errors in the log that name both servers.
fn errors_about(one: &str, other: &str) -> Vec<String> {
    let mut errors = logs_containing(Level::ERROR, one);
    errors.retain(|error| error.contains(other));
    errors
}

#[rstest]
#[tokio::test]
async fn a_switchover_and_a_failback_are_followed(#[values("postgres", "app")] user: &str) {
    let (first, second) = pair().await;
    let locks = connect(user, &first, &second).await;

    for (old, new) in [(&first, &second), (&second, &first)] {
        assert!(locks_on(&locks, old).await);
        old.kill();
        new.promote().await;
        until_on(&locks, new).await;

        old.rejoin(new).await;
        assert!(locks_on(&connect(user, &first, &second).await, new).await);
    }
    assert!(errors_about(&first.address(), &second.address()).is_empty());
}

#[tokio::test]
async fn several_poolers_are_one_server() {
    capture_logs();
    let server = Postgres::start().await;
    let (first, second) = (Pooler::start(&server).await, Pooler::start(&server).await);
    let addresses = [first.address(), second.address()];
    let locks = locks(&url("postgres", &addresses[0], &addresses[1])).await;
    let guard = hold(locks.lock("k").ttl(SHORT_TTL)).await;

    // The lock manager checks the other pooler meanwhile.
    sleep(IDLE_TIME).await;
    drop(first);
    until_on(&locks, &server).await;

    guard.lease().ensure_held().unwrap();
    assert!(errors_about(&addresses[0], &addresses[1]).is_empty());
}

#[tokio::test]
async fn a_single_host_may_be_restored_to_an_earlier_timeline() {
    let (_former, server) = pair().await;
    server.promote().await;
    let locks = locks(&server.url()).await;
    lock_and_release(&locks, "k").await;

    server.restore().await;
    server.run(&distlock::postgres::migration("public")).await;
    until_on(&locks, &server).await;
}

#[tokio::test]
async fn a_whole_cluster_may_be_restored_to_an_earlier_timeline() {
    let (first, second) = pair().await;
    first.kill();
    second.promote().await;
    let locks = connect("postgres", &first, &second).await;

    second.kill();
    first.restore().await;
    first.run(&distlock::postgres::migration("public")).await;
    second.rejoin(&first).await;
    until_on(&locks, &first).await;
}

#[rstest]
#[tokio::test]
async fn a_silent_host_is_not_waited_for(#[values(false, true)] is_first: bool) {
    let (primary, standby) = pair().await;
    standby.freeze();
    let mut hosts = [primary.address(), standby.address()];
    hosts.rotate_left(is_first.into());

    let builder = builder(url("postgres", &hosts[0], &hosts[1])).connect_timeout(10 * LONG);
    let locks = soon("the connection", builder.build()).await.unwrap();
    assert!(soon("a lock", locks_on(&locks, &primary)).await);
}

#[tokio::test]
async fn doctor_names_a_host_that_is_down() {
    let (primary, standby) = pair().await;
    let locks = connect("postgres", &primary, &standby).await;
    let names_it = async || {
        let findings = locks.diagnose().await;
        findings
            .iter()
            .any(|it| it.found.contains(&standby.address()))
    };

    assert!(!names_it().await);
    standby.kill();
    assert!(names_it().await);
}

/// No connection breaks, so only the periodic check can notice the promotion.
#[rstest]
#[tokio::test]
async fn a_running_process_leaves_a_primary_that_was_replaced(
    #[values("postgres", "app")] user: &str,
) {
    let (former, promoted) = pair().await;
    let locks = connect(user, &former, &promoted).await;
    // A slow standby may have missed the first check.
    for _ in 0..IDLE_TIME.as_secs() {
        assert!(locks_on(&locks, &former).await);
        sleep(Duration::from_secs(1)).await;
    }

    promoted.promote().await;
    until_on(&locks, &promoted).await;
    assert!(!errors_about(&former.address(), &promoted.address()).is_empty());

    // The former primary is no fallback, either.
    promoted.kill();
    for _ in 0..3 {
        assert!(!locks_on(&locks, &former).await);
    }
    former.kill();
    promoted.restart().await;
    until_on(&locks, &promoted).await;
}

#[tokio::test]
async fn an_idle_process_sends_nothing_and_then_finds_the_promoted_server() {
    let (former, promoted) = pair().await;
    let proxy = Proxy::before_postgres(&promoted).await;
    let url = url("postgres", &former.address(), &proxy.address());
    let locks = builder(url).build().await.unwrap();

    // The first sweep for expired rows is over after this.
    sleep(IDLE_TIME).await;
    let connections = proxy.connections();
    promoted.promote().await;
    sleep(IDLE_TIME).await;
    assert_eq!(proxy.connections(), connections);

    // A call gives the other host a second to answer, which a slow machine can exceed.
    let begin = Instant::now();
    let has_moved = locks_on(&locks, &promoted).await;
    assert!(has_moved || begin.elapsed() >= Duration::from_secs(1));
    until_on(&locks, &promoted).await;
}

#[tokio::test]
async fn a_new_process_that_cannot_tell_two_primaries_apart_uses_neither() {
    let (former, promoted) = pair().await;
    promoted.promote().await;
    let url = url("app", &former.address(), &promoted.address());

    // On a slow machine, the second login can come too late for the first election.
    let error = soon("a connection to fail", async {
        loop {
            if let Err(error) = builder(&url).build().await {
                return error;
            }
        }
    })
    .await;
    let text = error.to_string();
    assert!(error.is_transient(), "{text}");
    assert!(
        text.contains(&former.address()) && text.contains(&promoted.address()),
        "{text}"
    );

    former.kill();
    assert!(locks_on(&builder(&url).build().await.unwrap(), &promoted).await);
}
