//! Tests keys that have enough readers or permit holders for a tally, which `schema.sql` describes.

use std::time::Duration;

use distlock::store::LockMode::{self, Exclusive, Permits, Read};
use distlock::store::{Acquired, Lock, Renewed, Store};
use futures_util::future::join_all;
use harness::eventually::eventually;
use harness::postgres::Database;
use rstest::rstest;

use super::{client, locks};
use crate::calls::FOREVER;
use crate::fixture::{LONG, builder};

const SCHEMA_2: &str = include_str!("../../../fixtures/releases/c90beb6/postgres-schema.sql");

/// The number of permits in the tests of the limit. It is above the 32 holders that a tally needs.
const PERMITS: u32 = 40;

#[derive(Clone, Copy)]
enum Arrival {
    OneAtATime,
    Concurrent,
    /// One at a time, with `wait`, and through a pooler.
    Polling,
}

impl Arrival {
    /// Sends a request for each token, and returns how many of them succeeded.
    async fn count(self, tokens: &[String], request: impl AsyncFn(&str) -> bool) -> usize {
        let mut answers = Vec::new();
        let size = match self {
            Arrival::Concurrent => tokens.len(),
            Arrival::OneAtATime | Arrival::Polling => 1,
        };
        for group in tokens.chunks(size) {
            answers.extend(join_all(group.iter().map(|token| request(token))).await);
        }
        answers.into_iter().filter(|answer| *answer).count()
    }
}

fn tokens(count: u32) -> Vec<String> {
    (0..count).map(|_| fastrand::u64(..).to_string()).collect()
}

fn lock(token: &str, mode: LockMode) -> Lock<'_> {
    let mut lock = Lock::new("k", token, FOREVER);
    (lock.mode, lock.timeout) = (mode, LONG);
    lock
}

async fn acquire(store: &dyn Store, token: &str, mode: LockMode) -> bool {
    let acquired = store.acquire(&[lock(token, mode)]).await.unwrap();
    matches!(acquired, Acquired::Granted(_))
}

async fn release(store: &dyn Store, token: &str, mode: LockMode) -> bool {
    let held = std::sync::OnceLock::new();
    let answer = |_, released| held.set(released).unwrap();
    store.release(&[lock(token, mode)], &answer).await;
    held.into_inner().unwrap().unwrap().held
}

/// Returns how many of `count` new callers get a permit.
async fn winners(store: &dyn Store, arrival: Arrival, count: u32) -> usize {
    let request = async |token: &str| acquire(store, token, Permits(PERMITS)).await;
    arrival.count(&tokens(count), request).await
}

/// Takes all permits, and returns their tokens.
async fn fill(store: &dyn Store) -> Vec<String> {
    let tokens = tokens(PERMITS);
    for token in &tokens {
        assert!(acquire(store, token, Permits(PERMITS)).await);
    }
    tokens
}

/// Returns the rows of `distlock_callers` that were read, once the statistics
/// include the deletion of `deleted` rows.
async fn rows_read(database: &Database, deleted: u32) -> u32 {
    let reported = format!(
        "SELECT FROM pg_stat_user_tables WHERE relname = 'distlock_callers' AND n_tup_del >= {deleted}"
    );
    // A session reports its statistics when it ends at the latest, and a pooler keeps it open.
    let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
        WHERE datname = current_database() AND pid <> pg_backend_pid()";
    eventually("the statistics", async || {
        database.query(end).await.is_empty() && !database.query(&reported).await.is_empty()
    })
    .await;

    let read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables
        WHERE relname = 'distlock_callers'";
    let rows = database.query(read).await;
    rows[0][0].as_ref().unwrap().parse().unwrap()
}

/// Returns a database whose statistics stay as they are now.
async fn migrated(is_analyzed: bool) -> Database {
    let database = Database::create().await;
    let client = client(&database.url()).await;
    let schema = distlock::postgres::migration("public");
    client.batch_execute(&schema).await.unwrap();
    database
        .run("ALTER TABLE distlock_callers SET (autovacuum_enabled = false)")
        .await;
    if is_analyzed {
        database.run("VACUUM ANALYZE").await;
    }
    database
}

/// Returns the rows that are read while `count` holders acquire, renew and release one lock.
async fn cost(count: u32, mode: LockMode, arrival: Arrival, is_analyzed: bool) -> u32 {
    let database = migrated(is_analyzed).await;
    let url = match arrival {
        Arrival::Polling => database.pooled_url(),
        Arrival::OneAtATime | Arrival::Concurrent => database.url(),
    };
    let locks = builder(url).build().await.unwrap();
    let (store, tokens) = (locks.store(), tokens(count));

    let acquire = async |token: &str| match arrival {
        Arrival::Polling => {
            let waited = store.wait(lock(token, mode), &|_| {}).unwrap().await;
            matches!(waited.unwrap(), Acquired::Granted(_))
        }
        Arrival::OneAtATime | Arrival::Concurrent => acquire(&*store, token, mode).await,
    };
    assert_eq!(arrival.count(&tokens, acquire).await, tokens.len());

    let held: Vec<_> = tokens.iter().map(|token| lock(token, mode)).collect();
    let check = |_, renewed| assert!(matches!(renewed, Ok(Renewed::Extended)));
    store.renew(&held, &check).await;

    let release = async |token: &str| release(&*store, token, mode).await;
    assert_eq!(arrival.count(&tokens, release).await, tokens.len());

    locks.shutdown(LONG).await;
    rows_read(&database, count).await
}

#[track_caller]
fn assert_flat(of_100: u32, of_1000: u32) {
    let (few, many) = (f64::from(of_100) / 100.0, f64::from(of_1000) / 1000.0);
    assert!(
        many <= 3.0 * few,
        "each of 100 holders read {few} rows, but each of 1,000 read {many}"
    );
}

#[rstest]
#[case::one_at_a_time(Arrival::OneAtATime, false)]
#[case::concurrent(Arrival::Concurrent, false)]
#[case::concurrent_and_analyzed_while_empty(Arrival::Concurrent, true)]
#[case::polling_and_analyzed_while_empty(Arrival::Polling, true)]
#[tokio::test]
async fn a_holder_reads_no_more_rows_if_there_are_more_holders(
    #[case] arrival: Arrival,
    #[case] is_analyzed: bool,
    #[values(false, true)] has_permits: bool,
) {
    let mode = |count| if has_permits { Permits(count) } else { Read };
    assert_flat(
        cost(100, mode(100), arrival, is_analyzed).await,
        cost(1_000, mode(1_000), arrival, is_analyzed).await,
    );
}

/// Each script gives `<n>` callers their turn with the requests that a lock manager would send.
/// `ask` waits for the lock, and returns whether it was granted.
#[rstest]
#[case::readers_behind_a_writer(
    "ASSERT ask('writer', 0);
    FOR i IN 1..<n> LOOP ASSERT NOT ask('h' || i, -1); END LOOP;
    ASSERT leave('writer');
    FOR i IN REVERSE <n>..1 LOOP ASSERT ask('h' || i, -1); END LOOP;
    FOR i IN 1..<n> LOOP ASSERT leave('h' || i); END LOOP;"
)]
#[case::a_writer_behind_readers(
    "FOR i IN 1..<n> LOOP ASSERT ask('h' || i, -1); END LOOP;
    FOR i IN 1..<n> LOOP ASSERT NOT ask('writer', 0); ASSERT leave('h' || i); END LOOP;
    ASSERT ask('writer', 0);"
)]
#[case::a_queue_for_permits(
    "FOR i IN 1..<n> LOOP ASSERT ask('h' || i, <n>); END LOOP;
    FOR i IN 1..<n> LOOP ASSERT NOT ask('w' || i, <n>); END LOOP;
    FOR i IN 1..<n> LOOP ASSERT leave('h' || i); ASSERT ask('w' || i, <n>); END LOOP;"
)]
#[tokio::test]
async fn a_waiter_reads_no_more_rows_if_there_are_more_holders(#[case] script: &str) {
    let cost = async |count: u32| {
        let database = migrated(false).await;
        let functions = "SET enable_seqscan = off; SET synchronous_commit = off;
            CREATE FUNCTION ask(token text, mode int) RETURNS bool LANGUAGE sql AS $$
                SELECT fence IS NOT NULL FROM distlock_acquire_or_queue(
                    '{k}', ARRAY[token], '', mode, 3600000, '{}', true, 3600000) $$;
            CREATE FUNCTION leave(token text) RETURNS bool LANGUAGE sql AS $$
                SELECT distlock_release('k', token, NULL, NULL, false) $$";
        // Each request has its own transaction.
        let script = script.replace("<n>", &count.to_string());
        let script = format!("DO $$ BEGIN {} END $$", script.replace(");", "); COMMIT;"));

        let client = client(&database.url()).await;
        client.batch_execute(functions).await.unwrap();
        client.batch_execute(&script).await.unwrap();
        rows_read(&database, count).await
    };
    assert_flat(cost(100).await, cost(1_000).await);
}

#[rstest]
#[tokio::test]
async fn exactly_the_free_permits_are_granted(
    #[values(Arrival::OneAtATime, Arrival::Concurrent)] arrival: Arrival,
    #[values(false, true)] is_outdated: bool,
) {
    let database = Database::create().await;
    let schema = if is_outdated {
        SCHEMA_2.to_owned()
    } else {
        distlock::postgres::migration("public")
    };
    let operator = client(&database.url()).await;
    operator.batch_execute(&schema).await.unwrap();
    let store = builder(database.url()).build().await.unwrap().store();
    let holders = fill(&*store).await;
    assert_eq!(winners(&*store, arrival, 4).await, 0);

    let leave = async |token: &str| release(&*store, token, Permits(PERMITS)).await;
    assert_eq!(arrival.count(&holders[..3], leave).await, 3);
    assert_eq!(arrival.count(&holders[..3], leave).await, 0, "repeated");
    assert_eq!(winners(&*store, arrival, 6).await, 3);

    // A lease expires, and an earlier release deletes a row without updating the tally.
    let [expired, deleted] = [&holders[3], &holders[4]];
    let vanish = format!(
        "UPDATE distlock_callers SET expires = now() WHERE token = '{expired}';
        DELETE FROM distlock_callers WHERE token = '{deleted}'"
    );
    database.run(&vanish).await;
    assert_eq!(winners(&*store, arrival, 6).await, 2);

    // An earlier release grants a permit without updating the tally.
    assert_eq!(arrival.count(&holders[5..8], leave).await, 3);
    let grant = format!(
        "UPDATE distlock_locks SET fence = distlock_fence(fence);
        INSERT INTO distlock_callers
            VALUES ('k', 'old', '', {PERMITS}, 'holds', 0, now() + interval '1 h')"
    );
    database.run(&grant).await;
    assert_eq!(winners(&*store, arrival, 6).await, 2);

    assert!(leave(&holders[8]).await);
    for mode in [Read, Exclusive, Permits(PERMITS - 1)] {
        let request = async |token: &str| acquire(&*store, token, mode).await;
        assert_eq!(arrival.count(&tokens(4), request).await, 0, "{mode:?}");
    }
}

#[rstest]
#[tokio::test]
async fn a_transaction_keeps_its_permit_after_the_release(
    #[values(Arrival::OneAtATime, Arrival::Concurrent)] arrival: Arrival,
    #[values(false, true)] is_revoked: bool,
) {
    let database = Database::create().await;
    let store = locks(&database.url()).await.store();
    let holders = fill(&*store).await;
    let application = client(&database.url()).await;
    let kept = &holders[3];
    let hold = format!(r#"BEGIN; SELECT distlock_hold('[["k", "{kept}"]]')"#);
    application.batch_execute(&hold).await.unwrap();
    if is_revoked {
        let revoked = store.revoke_token(lock(kept, Permits(PERMITS))).await;
        assert_eq!(revoked.unwrap().len(), 1);
    }

    let leave = async |token: &str| release(&*store, token, Permits(PERMITS)).await;
    assert_eq!(arrival.count(&holders[..4], leave).await, 4);
    assert_eq!(winners(&*store, arrival, 6).await, 3);

    application.batch_execute("COMMIT").await.unwrap();
    assert_eq!(winners(&*store, arrival, 6).await, 1);
}

#[rstest]
#[tokio::test]
async fn readers_do_not_pass_a_waiting_writer(
    #[values(Arrival::OneAtATime, Arrival::Concurrent)] arrival: Arrival,
) {
    let database = Database::create().await;
    let store = locks(&database.url()).await.store();
    let read = async |token: &str| acquire(&*store, token, Read).await;
    assert_eq!(arrival.count(&tokens(50), read).await, 50);

    let wait = "SELECT distlock_acquire_or_queue('{k}', '{w}', '', 0, 600000, '{}', true, 600000)";
    database.run(wait).await;
    assert_eq!(arrival.count(&tokens(4), read).await, 0);

    let crash = "UPDATE distlock_callers SET expires = now() WHERE token = 'w'";
    database.run(crash).await;
    assert_eq!(arrival.count(&tokens(4), read).await, 4);
}

/// A request can arrive late or twice, so its token may belong to a lease that has ended.
#[rstest]
#[tokio::test]
async fn joining_the_queue_does_not_revive_a_lease(#[values(false, true)] is_revoked: bool) {
    let database = Database::create().await;
    let store = locks(&database.url()).await.store();
    let holders = fill(&*store).await;
    let wait = |token: &str| {
        format!(
            "SELECT distlock_acquire_or_queue('{{k}}', '{{{token}}}', '', {PERMITS}, 600000, '{{}}', true, 600000)"
        )
    };
    database.run(&wait("first")).await;

    let ended = &holders[0];
    if is_revoked {
        let revoked = store.revoke_token(lock(ended, Permits(PERMITS))).await;
        assert_eq!(revoked.unwrap().len(), 1);
    } else {
        let expire = format!("UPDATE distlock_callers SET expires = now() WHERE token = '{ended}'");
        database.run(&expire).await;
    }
    database.run(&wait(ended)).await;

    let state = format!("SELECT state FROM distlock_callers WHERE token = '{ended}'");
    let rows = database.query(&state).await;
    assert_eq!(rows[0][0].as_deref(), Some("waits"));
}

/// A waiter that is woken in vain counts all holders. It must still be woken if a lease is about to
/// expire, because the waiter has to learn when to ask again.
#[rstest]
#[case(Duration::from_secs(3_600), 0)]
#[case(Duration::ZERO, 1)]
#[tokio::test]
async fn taking_the_last_permit_wakes_the_next_waiter_only_before_an_expiry(
    #[case] ttl: Duration,
    #[case] wakeups: usize,
) {
    let database = Database::create().await;
    let store = locks(&database.url()).await.store();
    let holders = fill(&*store).await;
    let ask = |token| {
        let ttl = ttl.as_millis();
        format!(
            "SELECT distlock_acquire_or_queue('{{k}}', '{{{token}}}', '', {PERMITS}, {ttl}, '{{}}', true, 600000)"
        )
    };
    database.run(&ask("first")).await;
    database.run(&ask("second")).await;
    assert!(release(&*store, &holders[0], Permits(PERMITS)).await);

    let record = "CREATE TABLE woken ();
        CREATE OR REPLACE FUNCTION distlock_notify(lock_key text, has_result boolean) RETURNS void
        LANGUAGE sql AS 'INSERT INTO woken DEFAULT VALUES'";
    database.run(record).await;
    database.run(&ask("first")).await;
    assert_eq!(database.query("TABLE woken").await.len(), wakeups);
}
