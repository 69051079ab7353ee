//! Tests which PostgreSQL server the client connects to when a URL lists several.

use std::time::{Duration, Instant};

use distlock::LockManager;
use harness::eventually::{eventually, soon};
use harness::postgres::{Pooler, Postgres};
use harness::proxy::{Proxy, Way};
use rstest::rstest;
use tokio::time::sleep;
use tracing::Level;

use super::locks;
use crate::calls::{SHORT_TTL, hold, lock_and_release};
use crate::events::{capture_logs, logs_containing};
use crate::fixture::{LONG, builder};

/// If a lock manager has been idle for this long, it checks the other hosts before it sends its
/// next request.
const IDLE_TIME: Duration = Duration::from_secs(8);

/// Starts a primary with distlock's tables, and an asynchronous standby. The user `app` isn't
/// allowed to read a server's WAL timeline.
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

/// Returns whether a new lock is granted by this server.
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

async fn until_fails(locks: &LockManager, text: &str) {
    eventually(text, async || {
        let guard = locks.lock(uuid::Uuid::new_v4().to_string()).acquire().await;
        guard.is_err_and(|error| error.to_string().contains(text))
    })
    .await;
}

/// Returns the errors in the log that name both servers.
fn errors_about(one: &str, other: &str) -> Vec<String> {
    let mut errors = logs_containing(Level::ERROR, one);
    errors.retain(|error| error.contains(other));
    errors
}

#[rstest]
#[tokio::test]
async fn the_client_follows_a_switchover_and_a_failback(#[values("postgres", "app")] user: &str) {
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
    assert_eq!(errors_about(&first.address(), &second.address()), [""; 0]);
}

#[tokio::test]
#[ignore = "races a clock"]
async fn several_poolers_for_one_server_are_treated_as_one_server() {
    capture_logs();
    let server = Postgres::start().await;
    let (first, second) = (Pooler::start(&server).await, Pooler::start(&server).await);
    let addresses = [first.address(), second.address()];
    let locks = locks(&url("postgres", &addresses[0], &addresses[1])).await;
    let guard = hold(locks.lock("k").ttl(SHORT_TTL)).await;

    // Give the lock manager time to check the other pooler.
    sleep(IDLE_TIME).await;
    drop(first);
    until_on(&locks, &server).await;

    guard.lease().ensure_held().unwrap();
    assert_eq!(errors_about(&addresses[0], &addresses[1]), [""; 0]);
}

#[tokio::test]
async fn locks_work_after_a_single_host_is_restored_to_an_earlier_timeline() {
    let (_former, server) = pair().await;
    server.promote().await;
    let locks = locks(&server.url()).await;
    lock_and_release(&locks, "k").await;

    server.restore().await;
    server.run(&distlock::postgres::migration("public")).await;
    until_on(&locks, &server).await;
}

#[tokio::test]
async fn locks_work_after_a_cluster_is_restored_to_an_earlier_timeline() {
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
async fn the_client_does_not_wait_for_an_unresponsive_host(#[values(false, true)] is_first: bool) {
    let (primary, standby) = pair().await;
    standby.freeze();
    let mut hosts = [primary.address(), standby.address()];
    hosts.rotate_left(is_first.into());

    let builder = builder(url("postgres", &hosts[0], &hosts[1])).connect_timeout(10 * LONG);
    let locks = soon("the connection", builder.build()).await.unwrap();
    assert!(soon("a lock", locks_on(&locks, &primary)).await);
}

#[tokio::test]
async fn doctor_reports_a_host_that_is_down() {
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

/// All connections stay open, so the lock manager can only learn of the promotion through its
/// periodic check of the other hosts.
#[rstest]
#[tokio::test]
async fn a_running_process_stops_using_a_primary_that_was_replaced(
    #[values("postgres", "app")] user: &str,
) {
    let (former, promoted) = pair().await;
    let locks = connect(user, &former, &promoted).await;
    // Keep making calls until the other host is checked again, because a slow standby may not have
    // answered the first check in time.
    for _ in 0..IDLE_TIME.as_secs() {
        assert!(locks_on(&locks, &former).await);
        sleep(Duration::from_secs(1)).await;
    }

    promoted.promote().await;
    until_on(&locks, &promoted).await;
    assert_ne!(
        errors_about(&former.address(), &promoted.address()),
        [""; 0]
    );

    // Even with the new primary down, the lock manager must not fall back to the old one.
    promoted.kill();
    for _ in 0..3 {
        assert!(!locks_on(&locks, &former).await);
    }
    former.kill();
    promoted.restart().await;
    until_on(&locks, &promoted).await;
}

#[tokio::test]
async fn an_idle_process_finds_the_promoted_server_on_its_next_call_without_polling() {
    let (former, promoted) = pair().await;
    let proxy = Proxy::before_postgres(&promoted).await;
    let url = url("postgres", &former.address(), &proxy.address());
    let locks = builder(url).build().await.unwrap();

    // Wait until the first sweep for expired rows is over.
    sleep(IDLE_TIME).await;
    let connections = proxy.connections();
    promoted.promote().await;
    sleep(IDLE_TIME).await;
    assert_eq!(proxy.connections(), connections);

    // A call gives the other host one second to respond, which may not be enough on a slow machine.
    let begin = Instant::now();
    let has_moved = locks_on(&locks, &promoted).await;
    assert!(has_moved || begin.elapsed() >= Duration::from_secs(1));
    until_on(&locks, &promoted).await;
}

#[tokio::test]
async fn a_new_process_rejects_two_primaries_that_it_cannot_tell_apart() {
    let (former, promoted) = pair().await;
    promoted.promote().await;
    let url = url("app", &former.address(), &promoted.address());

    // Retry, because on a slow machine the lock manager may pick a primary before it has finished
    // logging in to the second server.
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

#[tokio::test]
async fn the_client_returns_to_the_primary_once_a_promoted_standby_is_rebuilt() {
    let (primary, standby) = pair().await;
    standby.promote().await;
    let locks = connect("postgres", &primary, &standby).await;
    until_on(&locks, &standby).await;

    standby.kill();
    until_fails(&locks, "restart this process").await;

    standby.rejoin(&primary).await;
    until_on(&locks, &primary).await;
}

#[tokio::test]
async fn a_standby_that_was_promoted_and_then_demoted_only_causes_a_warning() {
    let (primary, stray) = pair().await;
    stray.promote().await;
    let running = connect("postgres", &primary, &stray).await;
    until_on(&running, &stray).await;

    stray.demote().await;
    until_on(&running, &primary).await;
    let url = url("postgres", &primary.address(), &stray.address());
    until_on(&builder(url).build_lazy().unwrap(), &primary).await;

    let warning = format!("{} is on a later timeline", stray.address());
    assert_ne!(logs_containing(Level::WARN, &warning), [""; 0]);
}

#[tokio::test]
async fn a_new_primary_that_restarts_read_only_keeps_its_results() {
    let (former, promoted) = pair().await;
    promoted.promote().await;
    let locks = connect("postgres", &former, &promoted).await;
    until_on(&locks, &promoted).await;
    let pay = |receipt: u8| {
        let request = locks
            .lock("order")
            .wait(LONG)
            .idempotent(10 * LONG)
            .name("work");
        request.run(async move { Ok::<_, distlock::LockError>(receipt) })
    };
    assert_eq!(pay(1).await.unwrap(), 1);

    promoted.demote().await;
    until_on(&locks, &former).await;
    let advice = format!(
        "stop {} immediately and make {} writable",
        former.address(),
        promoted.address()
    );
    assert_ne!(logs_containing(Level::WARN, &advice), [""; 0]);

    former.kill();
    promoted.promote().await;
    until_on(&locks, &promoted).await;
    assert_eq!(pay(2).await.unwrap(), 1);
}

#[tokio::test]
async fn a_new_process_learns_from_a_standby_that_the_primary_was_replaced() {
    let (former, promoted) = pair().await;
    promoted.promote().await;
    let standby = promoted.standby(false).await;
    let reachable = url("postgres", &former.address(), &standby.address());

    until_fails(&builder(reachable).build_lazy().unwrap(), "was replaced").await;
}

#[tokio::test]
async fn the_client_does_not_return_to_the_old_server_after_a_logical_cutover() {
    let (new, old) = (Postgres::start().await, Postgres::start().await);
    let set_read_only = async |value: &str| {
        let setting = "default_transaction_read_only";
        old.run(&format!("ALTER SYSTEM SET {setting} = {value}"))
            .await;
        old.run("SELECT pg_reload_conf()").await;
        let query = format!("SELECT WHERE current_setting('{setting}') = '{value}'");
        eventually("the reload", async || !old.query(&query).await.is_empty()).await;
    };
    for server in [&new, &old] {
        server.run(&distlock::postgres::migration("public")).await;
    }
    set_read_only("on").await;
    let locks = connect("postgres", &new, &old).await;

    set_read_only("off").await;
    until_fails(&locks, "won't use either").await;

    set_read_only("on").await;
    until_on(&locks, &new).await;
}

#[tokio::test]
async fn connecting_fails_if_a_host_was_promoted_while_the_primary_still_has_a_standby() {
    let (primary, third) = pair().await;
    let standby = primary.standby(true).await;
    third.promote().await;
    let pair = format!("{},{}", primary.address(), standby.address());
    let url = url("postgres", &pair, &third.address());

    // Retry, because on a slow machine the lock manager may pick a primary before it has finished
    // logging in to all the servers.
    eventually("a connection to fail", async || {
        let locks = builder(&url).build().await;
        locks.is_err_and(|error| error.to_string().contains("won't use either"))
    })
    .await;

    third.kill();
    assert!(locks_on(&builder(&url).build().await.unwrap(), &primary).await);
}

#[rstest]
#[tokio::test]
#[ignore = "races a clock"]
async fn the_first_call_after_an_idle_period_waits_for_a_slow_standby_only_if_it_was_promoted(
    #[values(false, true)] is_promoted: bool,
) {
    let (primary, standby) = pair().await;
    let proxy = Proxy::before_postgres(&standby).await;
    let url = url("postgres", &primary.address(), &proxy.address());
    let locks = builder(url).build().await.unwrap();
    let wake_up = async |server| {
        sleep(IDLE_TIME).await;
        let begin = Instant::now();
        (locks_on(&locks, server).await, begin.elapsed())
    };

    // If a call waits for the other host at all, it waits for up to one second.
    let second = Duration::from_secs(1);
    if is_promoted {
        proxy.delay(Way::Replies, Duration::from_millis(80));
        standby.promote().await;
        let (has_moved, time) = wake_up(&standby).await;
        assert!(has_moved || time >= second);
    } else {
        proxy.delay(Way::Replies, second / 2);
        let is_quick = async || matches!(wake_up(&primary).await, (true, time) if time < second);
        eventually("a call that doesn't wait for the standby", is_quick).await;
    }
}
