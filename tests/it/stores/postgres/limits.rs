//! Tests that statements and transactions don't keep running on the server long after the client
//! has given up on them.

use distlock::LockError;
use futures_util::future::join_all;
use harness::eventually::eventually;
use harness::postgres::{Database, Postgres};
use harness::proxy::{Proxy, Way};
use rstest::rstest;

use super::{client, locks};
use crate::calls::{FOREVER, hold, lock_and_release};
use crate::fixture::{LONG, TIMEOUT, connect_fail_fast};

#[rstest]
#[case::locked_row(
    "BEGIN; SELECT FROM distlock_locks FOR UPDATE; SELECT FROM distlock_results FOR UPDATE"
)]
#[case::locked_table("BEGIN; LOCK distlock_locks, distlock_results")]
#[case::slow_trigger(
    // The trigger sleeps for longer than the test runs.
    "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(600); RETURN NULL; END $$; \
     CREATE TRIGGER slow BEFORE UPDATE ON distlock_locks EXECUTE FUNCTION slow(); \
     CREATE TRIGGER slow BEFORE DELETE ON distlock_results EXECUTE FUNCTION slow()"
)]
#[tokio::test]
#[ignore = "races a clock"]
async fn blocked_statements_time_out_on_the_server(
    #[case] obstacle: &str,
    #[values(false, true)] is_pooled: bool,
) {
    let database = Database::create().await;
    let locks = connect_fail_fast(&if is_pooled {
        database.pooled_url()
    } else {
        database.url()
    })
    .await;
    locks
        .lock("paid")
        .wait(LONG)
        .idempotent(FOREVER)
        .name("work")
        .run(async { Ok::<_, LockError>(()) })
        .await
        .unwrap();
    let guard = hold(locks.lock("held").wait(LONG)).await;
    let operator = client(&database.url()).await;
    operator.batch_execute(obstacle).await.unwrap();
    let (several, forgotten, revoked) = tokio::join!(
        locks.lock_all(["new", "paid"]).acquire(),
        locks.forget("paid"),
        locks.revoke("held")
    );
    let errors = [
        several.err(),
        forgotten.err(),
        revoked.err(),
        guard.release().await.err(),
    ];
    assert!(
        errors
            .iter()
            .all(|error| error.as_ref().is_some_and(LockError::is_transient)),
        "{errors:?}"
    );
    let old = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND state = 'active' AND query_start < now() - interval '1 s'";
    eventually("the statements to end", async || {
        database.query(old).await.is_empty()
    })
    .await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn commits_that_wait_for_a_standby_do_not_pile_up() {
    crate::events::capture_logs();
    let primary = Postgres::start().await;
    let locks = connect_fail_fast(&primary.url()).await;
    primary.standby(true).await.kill();
    for key in 0..8 {
        locks.lock(key.to_string()).acquire().await.unwrap_err();
    }
    let ours = "SELECT FROM pg_stat_activity WHERE application_name = 'distlock'";
    eventually("at most 5 backends", async || {
        primary.query(ours).await.len() <= 5
    })
    .await;

    eventually("the log to name the cause", async || {
        locks.lock("k").acquire().await.unwrap_err();
        let warnings = crate::events::logs_containing(tracing::Level::WARN, &primary.address());
        warnings.concat().contains("synchronous standby")
    })
    .await;
}

/// If the client stops reading, the server blocks once its send buffers are full. A transaction
/// that is still uncommitted at that point would keep its rows locked.
#[tokio::test]
async fn a_client_that_stops_reading_does_not_keep_rows_locked() {
    let server = Postgres::start().await;
    let proxy = Proxy::before_postgres(&server).await;
    let (deaf, other) = (
        locks(&server.url_at(&proxy.address())).await,
        locks(&server.url()).await,
    );
    let pay = |key: u32| {
        deaf.lock(key.to_string())
            .idempotent(FOREVER)
            .name("work")
            .run(async { Ok::<_, LockError>("r".repeat(900_000)) })
    };
    // Only idempotent calls share a batch with the replays. This one fails, so it saves nothing.
    let fail = |key: &str| {
        let request = deaf.lock(key.to_owned()).ttl(FOREVER).idempotent(FOREVER);
        request
            .name("work")
            .run(async { Err::<(), _>(LockError::NotInstalled) })
    };
    // This may take several tries, because the batch is never sent if its connection still has to
    // prepare the statement. The test fails if any try finds a transaction that is blocked on
    // writing to the client.
    let blocked_writers = "SELECT query FROM pg_stat_activity \
                           WHERE wait_event = 'ClientWrite' AND backend_xid IS NOT NULL";
    let commits = async || {
        join_all((0..16).map(pay)).await;
        // Send several batches, so that each connection prepares the statement.
        let keys: Vec<_> = (0..300).map(|key| format!("short:{key}")).collect();
        join_all(keys.iter().map(|key| fail(key))).await;
        let key = uuid::Uuid::new_v4().to_string();
        proxy.hold(Way::Replies);
        let new = fail(&key);
        let committed = eventually("the commit", async || {
            let blocked = server.query(blocked_writers).await;
            assert!(blocked.is_empty(), "a row is kept by {blocked:?}");
            other.status(&key).await.unwrap().is_held()
        });
        let is_committed = tokio::select! {
            _ = futures_util::future::join(join_all((0..16).map(pay)), new) => panic!("the answers were held back"),
            committed = tokio::time::timeout(LONG / 12, committed) => committed.is_ok(),
        };
        proxy.pass();
        lock_and_release(&other, &key).await;
        is_committed
    };

    // Limit the number of tries rather than their time, because one try can take a minute on a slow
    // machine.
    for _ in 0..20 {
        if commits().await {
            return;
        }
    }
    panic!("no batch was committed");
}

#[tokio::test]
async fn a_key_that_contains_a_nul_byte_is_invalid() {
    let database = Database::create().await;
    let locks = locks(&database.url()).await;
    let errors = [
        locks.lock("a\0b").acquire().await.err(),
        locks.lock_all(["a", "b\0"]).acquire().await.err(),
        locks.status("a\0b").await.err(),
        locks.revoke("a\0b").await.err(),
        locks.forget("a\0b").await.err(),
        locks.doubt("a\0b").await.err(),
    ];
    for error in errors.map(Option::unwrap) {
        assert_eq!(error.http_status(), 400, "{error}");
    }
    lock_and_release(&locks, "a\u{1}b").await;
}

/// Makes a call whose `ttl` limits its requests to one second. Returns whether it has succeeded.
async fn call_with_short_ttl(locks: &distlock::LockManager) -> bool {
    let request = locks.lock(format!("short:{}", uuid::Uuid::new_v4()));
    let work = async { Ok::<_, LockError>(()) };
    request.ttl(3 * TIMEOUT).run(work).await.is_ok()
}

/// A call with a short `ttl` sets short timeouts on its session. The next request may need more
/// time, so it must not run with those timeouts.
#[tokio::test]
async fn a_short_ttl_does_not_shorten_the_statement_timeout_of_the_next_request() {
    let database = Database::create().await;
    let locks = locks(&database.url()).await;
    let slow = "CREATE TABLE seen (timeout interval);
        CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO seen VALUES (current_setting('statement_timeout')::interval);
            PERFORM pg_sleep(1) WHERE NEW.key = 'slow'; RETURN NULL; END $$;
        CREATE TRIGGER slow AFTER INSERT ON distlock_locks FOR EACH ROW EXECUTE FUNCTION slow()";
    database.run(slow).await;
    lock_and_release(&locks, "long").await;

    eventually("a call with short timeouts", async || {
        let short = "SELECT FROM seen WHERE timeout < '1s'";
        call_with_short_ttl(&locks).await && !database.query(short).await.is_empty()
    })
    .await;

    drop(locks.lock("slow").acquire().await.unwrap());
    let unlimited = "SELECT FROM seen WHERE timeout NOT BETWEEN '1ms' AND '45s'";
    assert_eq!(database.query(unlimited).await.len(), 0);
}

/// Another call has set a `statement_timeout` of less than a second, and the first attempt to
/// release the lock still runs with that timeout.
#[tokio::test]
async fn a_slow_release_succeeds_after_a_call_with_a_short_ttl() {
    let database = Database::create().await;
    let locks = locks(&database.url()).await;
    let slow = "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            PERFORM pg_sleep(1) WHERE NEW.key = 'slow'; RETURN NULL; END $$;
        CREATE TRIGGER slow AFTER UPDATE ON distlock_locks FOR EACH ROW EXECUTE FUNCTION slow()";
    database.run(slow).await;
    lock_and_release(&locks, "warm").await;

    let guard = locks.lock("slow").acquire().await.unwrap();
    eventually("a call with short timeouts", || call_with_short_ttl(&locks)).await;
    guard.release().await.unwrap();
}

/// Saving a result must use its own `statement_timeout`. With another call's short timeout, a
/// slow save would be cancelled, and there might not be enough time left to retry it.
#[rstest]
#[case::idempotent(false)]
#[case::at_most_once(true)]
#[tokio::test]
async fn a_short_ttl_does_not_shorten_the_statement_timeout_for_saving_another_result(
    #[case] is_at_most_once: bool,
) {
    let database = Database::create().await;
    let locks = locks(&database.url()).await;
    let record = "CREATE TABLE seen (key text, timeout interval);
        CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO seen VALUES (NEW.key, current_setting('statement_timeout')::interval);
            RETURN NULL; END $$;
        CREATE TRIGGER record AFTER INSERT ON distlock_results
            FOR EACH ROW EXECUTE FUNCTION record()";
    database.run(record).await;
    lock_and_release(&locks, "warm").await;

    let request = locks.lock("k").idempotent(FOREVER).name("work");
    let work = async {
        eventually("a call with short timeouts", || call_with_short_ttl(&locks)).await;
        Ok::<_, LockError>(())
    };
    if is_at_most_once {
        request.at_most_once().run(work).await.unwrap();
    } else {
        request.run(work).await.unwrap();
    }

    let saves = "SELECT DISTINCT timeout > '1s' FROM seen WHERE key NOT LIKE '%distlock.mark'";
    assert_eq!(database.query(saves).await, [[Some("t".to_owned())]]);
}
