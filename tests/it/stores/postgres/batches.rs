//! Tests that concurrent calls are batched into one PostgreSQL transaction. To make the calls land
//! in the same batch, each test polls them all from one task.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use distlock::__private::lock_token;
use distlock::store::LockMode::{self, Exclusive, Permits, Read};
use distlock::store::{Acquired, Lock, Renewed, Store, StoreError};
use distlock::{LockError, LockManager, Mode};
use futures_util::FutureExt;
use futures_util::future::{join_all, try_join_all};
use harness::eventually::eventually;
use harness::postgres::Database;

use super::{client, locks};
use crate::calls::hold;
use crate::fixture::LONG;

async fn number(database: &Database, sql: &str) -> usize {
    database.query(sql).await[0][0]
        .as_ref()
        .unwrap()
        .parse()
        .unwrap()
}

async fn cycle(locks: &LockManager, key: &str) -> Result<(), LockError> {
    locks.lock(key).acquire().await?.release().await
}

async fn others_succeed(locks: &LockManager) {
    try_join_all((0..50).map(async |key| cycle(locks, &key.to_string()).await))
        .await
        .unwrap();
}

#[tokio::test]
async fn calls_share_transactions_and_use_at_most_five_connections() {
    let database = Database::create().await;
    let locks = locks(&database.url()).await;
    let (_held, _waiter) = (
        hold(locks.lock("k")).await,
        tokio::spawn(locks.lock("k").wait(LONG).acquire()),
    );
    let pay = |id: usize, paid| {
        locks
            .lock(id.to_string())
            .idempotent(LONG)
            .name("work")
            .run(async move { Ok::<_, LockError>(paid) })
    };
    try_join_all((0..200).map(|id| pay(id, id))).await.unwrap();
    assert!(
        try_join_all((0..200).map(|id| pay(id, 0)))
            .await
            .unwrap()
            .into_iter()
            .eq(0..200),
        "each has its own result"
    );
    let _readers =
        try_join_all((0..200).map(|id| locks.lock(format!("r{id}")).mode(Mode::Read).acquire()))
            .await
            .unwrap();
    for table in ["locks", "results", "callers"] {
        let transactions = number(
            &database,
            &format!("SELECT count(DISTINCT xmin::text) FROM distlock_{table}"),
        )
        .await;
        assert!(
            transactions < 40,
            "{transactions} transactions wrote the {table}"
        );
    }
    let ours = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name LIKE 'distlock%'";
    assert!((2..=5).contains(&number(&database, ours).await));
}

#[tokio::test]
async fn only_one_acquisition_per_key_succeeds_in_a_batch() {
    let database = Database::create().await;
    let (locks, tokens) = (
        locks(&database.url()).await,
        (0..40).map(|token| token.to_string()).collect::<Vec<_>>(),
    );
    let store = locks.store();
    let acquire = async |(index, token): (usize, &String)| {
        let mut lock = Lock::new(if index == 0 { "first" } else { "k" }, token, LONG);
        lock.timeout = LONG;
        matches!(store.acquire(&[lock]).await.unwrap(), Acquired::Granted(_))
    };
    assert_eq!(
        join_all(tokens.iter().enumerate().map(acquire))
            .await
            .into_iter()
            .filter(|won| *won)
            .count(),
        2
    );
}

/// Requests `key` once for each entry in `modes`, all in one batch. Returns how many requests were
/// granted.
async fn winners(store: &dyn Store, key: &str, modes: &[LockMode]) -> usize {
    let acquire = async |key, mode| {
        let token = fastrand::u64(..).to_string();
        let mut lock = Lock::new(key, &token, 10 * LONG);
        (lock.mode, lock.timeout) = (mode, LONG);
        matches!(store.acquire(&[lock]).await.unwrap(), Acquired::Granted(_))
    };
    // The first request is never batched, so send a request for an unrelated key first.
    let (_, won) = tokio::join!(biased; acquire("first", Read), join_all(modes.iter().map(|mode| acquire(key, *mode))));
    won.into_iter().filter(|won| *won).count()
}

#[tokio::test]
async fn shared_locks_in_a_batch_respect_their_limit_and_mode() {
    let database = Database::create().await;
    let store = locks(&database.url()).await.store();
    assert_eq!(winners(&*store, "permits", &[Permits(5); 3]).await, 3);
    assert_eq!(
        winners(
            &*store,
            "permits",
            &[Permits(9), Permits(5), Read, Permits(9)]
        )
        .await,
        2
    );
    assert_eq!(
        winners(&*store, "permits", &[Permits(9); 3]).await,
        0,
        "the lowest limit of the holders counts"
    );
    assert_eq!(winners(&*store, "crowd", &[Permits(5); 40]).await, 5);
    assert_eq!(winners(&*store, "mixed", &[Read, Permits(5)]).await, 1);
    assert_eq!(winners(&*store, "written", &[Exclusive]).await, 1);
    assert_eq!(winners(&*store, "written", &[Read; 3]).await, 0);
}

#[tokio::test]
async fn readers_in_a_batch_let_a_waiting_writer_go_first() {
    let database = Database::create().await;
    let (locks, other) = (locks(&database.url()).await, locks(&database.url()).await);
    let readers =
        try_join_all((0..9).map(|_| locks.lock("k").mode(Mode::Read).ttl(10 * LONG).acquire()))
            .await
            .unwrap();
    let writer = tokio::spawn(other.lock("k").wait(LONG).acquire());
    let waiters = "SELECT count(*) FROM distlock_callers WHERE state = 'waits'";
    eventually("the writer to wait", async || {
        number(&database, waiters).await == 1
    })
    .await;
    assert_eq!(winners(&*locks.store(), "k", &[Read; 3]).await, 0);
    try_join_all(readers.into_iter().map(distlock::LockGuard::release))
        .await
        .unwrap();
    writer.await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test]
async fn a_batched_release_does_not_free_a_shared_lock_that_a_transaction_still_holds() {
    let database = Database::create().await;
    let (locks, operator) = (locks(&database.url()).await, client(&database.url()).await);
    let read = |key| locks.lock(key).mode(Mode::Read).ttl(10 * LONG).acquire();
    let readers = try_join_all(["first", "k", "k"].map(read)).await.unwrap();
    let pair = format!(r#"[["k", "{}"]]"#, lock_token(readers[2].lease()));
    operator
        .batch_execute(&format!("BEGIN; SELECT distlock_hold('{pair}')"))
        .await
        .unwrap();
    try_join_all(readers.into_iter().map(distlock::LockGuard::release))
        .await
        .unwrap();
    assert!(cycle(&locks, "k").await.unwrap_err().is_busy());
    operator.batch_execute("COMMIT").await.unwrap();
    eventually("the writer to get the lock", async || {
        cycle(&locks, "k").await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn a_batched_release_does_not_free_another_holders_lock() {
    let database = Database::create().await;
    let store = locks(&database.url()).await.store();
    let all = ["first", "ours", "taken", "expired", "waited", "revoked"].map(|key| {
        let mut lock = Lock::new(key, "t", 10 * LONG);
        lock.timeout = LONG;
        lock
    });
    assert!(matches!(
        store.acquire(&all).await.unwrap(),
        Acquired::Granted(_)
    ));
    for (key, change) in [
        ("taken", "token = 'other'"),
        ("expired", "expires = now() - interval '1 s'"),
        ("waited", "has_callers = true"),
        ("revoked", "token = 't.revoked'"),
    ] {
        database
            .run(&format!(
                "UPDATE distlock_locks SET {change} WHERE key = '{key}'"
            ))
            .await;
    }
    let release = async |lock| {
        let held = Mutex::new(None);
        store
            .release(&[lock], &|_, released| {
                *held.lock().unwrap() = Some(released.unwrap().held);
            })
            .await;
        held.into_inner().unwrap().unwrap()
    };
    assert_eq!(
        join_all(all.map(release)).await,
        [true, true, false, false, true, true]
    );
    let transactions =
        "SELECT count(DISTINCT xmin::text) FROM distlock_locks WHERE key IN ('ours', 'waited')";
    assert_eq!(
        number(&database, transactions).await,
        1,
        "the members of a batch that fails are sent alone"
    );
    // Only `taken` should still be held. Releasing `waited` should also have cleared its
    // `has_callers` flag, because the release checks for waiters and finds none.
    let left = database
        .query("SELECT key FROM distlock_locks WHERE expires > now() OR has_callers")
        .await;
    assert_eq!(left, [[Some("taken".to_owned())]]);
}

/// The batch reads the current holders, and then blocks on the lock's row. Meanwhile, another
/// transaction grants a permit. The permit limit must be respected, even if the batch times out and
/// is retried.
#[tokio::test]
async fn a_batch_respects_the_permit_limit_if_another_transaction_takes_a_permit_meanwhile() {
    let database = Database::create().await;
    let (store, operator) = (
        locks(&database.url()).await.store(),
        client(&database.url()).await,
    );
    assert_eq!(winners(&*store, "k", &[Permits(3)]).await, 1);
    let grant =
        "BEGIN; SELECT distlock_acquire_or_queue('{k}', '{t}', 'other', 3, 600000, '{}', false, 0)";
    operator.batch_execute(grant).await.unwrap();
    let acquire = async |key, token| {
        let mut lock = Lock::new(key, token, 10 * LONG);
        (lock.mode, lock.timeout) = (Permits(3), LONG);
        drop(store.acquire(&[lock]).await);
    };
    let commit = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        operator.batch_execute("COMMIT").await.unwrap();
    };
    tokio::join!(biased; acquire("first", "a"), acquire("k", "b"), acquire("k", "c"), commit);
    assert!(
        number(
            &database,
            "SELECT count(*) FROM distlock_callers WHERE key = 'k'"
        )
        .await
            <= 3
    );
}

#[tokio::test]
async fn blocked_requests_do_not_starve_others_of_connections() {
    let database = Database::create().await;
    let (locks, operator) = (locks(&database.url()).await, client(&database.url()).await);
    let blocked = || try_join_all(["a", "b", "c", "d", "e", "f"].map(|key| cycle(&locks, key)));
    blocked().await.unwrap();
    operator
        .batch_execute("BEGIN; UPDATE distlock_locks SET owner = ''")
        .await
        .unwrap();
    let others = async {
        others_succeed(&locks).await;
        operator.batch_execute("COMMIT").await.unwrap();
    };
    tokio::join!(blocked(), others).0.unwrap();
}

#[tokio::test]
async fn a_failing_request_does_not_fail_the_rest_of_its_batch() {
    let database = Database::create().await;
    let locks = locks(&database.url()).await;
    database
        .run("ALTER TABLE distlock_locks ADD CONSTRAINT no_bad_key CHECK (key <> 'bad')")
        .await;
    let (first, bad, ()) =
        tokio::join!(biased; cycle(&locks, "first"), cycle(&locks, "bad"), others_succeed(&locks));
    assert!(
        first.is_ok()
            && bad
                .as_ref()
                .is_err_and(|error| error.to_string().contains("no_bad_key")),
        "{bad:?}"
    );
}

#[tokio::test]
async fn cancelled_calls_in_a_batch_leave_nothing_behind() {
    let database = Database::create().await;
    let locks = locks(&database.url()).await;
    let mut cancelled =
        join_all((0..9).map(|key| locks.lock(format!("c{key}")).ttl(10 * LONG).acquire()))
            .boxed_local();
    assert!((&mut cancelled).now_or_never().is_none());
    tokio::join!(biased; others_succeed(&locks), async { drop(cancelled) });
    eventually("no lock to be held", async || {
        locks.list("").into_vec().await.unwrap().is_empty()
    })
    .await;
}

#[tokio::test]
async fn a_batch_commits_synchronously_even_if_one_request_is_refused() {
    let database = Database::create().await;
    let (locks, other) = (locks(&database.url()).await, locks(&database.url()).await);
    database
        .run(
            "CREATE FUNCTION is_durable() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
                 INSERT INTO commits VALUES (current_setting('synchronous_commit')); RETURN NULL; END $$; \
             CREATE TABLE commits (synchronous text); \
             CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT ON distlock_callers DEFERRABLE INITIALLY DEFERRED \
                 FOR EACH ROW WHEN (NEW.state = 'holds') EXECUTE FUNCTION is_durable()",
        )
        .await;
    let _writer = hold(other.lock("c").ttl(Duration::from_secs(600))).await;
    let guards =
        join_all(["a", "b", "c"].map(|key| locks.lock(key).mode(Mode::Read).acquire())).await;
    assert_eq!(
        guards.iter().map(Result::is_ok).collect::<Vec<_>>(),
        [true, true, false]
    );
    assert_eq!(
        number(
            &database,
            "SELECT count(*) FROM commits WHERE synchronous = 'on'"
        )
        .await,
        2
    );
}

#[tokio::test]
async fn a_locked_row_fails_only_one_renewal_in_a_batch() {
    let database = Database::create().await;
    let (store, operator) = (
        locks(&database.url()).await.store(),
        client(&database.url()).await,
    );
    let lock = |key, mode| {
        let mut lock = Lock::new(key, key, 10 * LONG);
        (lock.mode, lock.timeout) = (mode, Duration::from_secs(10));
        lock
    };
    let all = [
        lock("a", Exclusive),
        lock("b", Exclusive),
        lock("c", Read),
        lock("d", Read),
        lock("gone", Exclusive),
    ];
    for lock in &all[..4] {
        assert!(matches!(
            store.acquire(&[*lock]).await.unwrap(),
            Acquired::Granted(_)
        ));
    }
    // Lock the rows that must be updated to renew `a` and `c`. Also lock the row for `d` in
    // `distlock_locks`. That must not block anything, because renewing a read lock doesn't touch
    // that row.
    let rows = "distlock_locks WHERE key IN ('a', 'd') FOR UPDATE; SELECT FROM distlock_callers WHERE key = 'c' FOR UPDATE";
    operator
        .batch_execute(&format!("BEGIN; SELECT FROM {rows}"))
        .await
        .unwrap();
    let answers = Mutex::new(BTreeMap::new());
    let is_blocked = |error: StoreError| {
        error.is_transient() && error.to_string().contains("another transaction has locked")
    };
    let answer = |index, renewed: Result<_, _>| {
        assert!(
            answers
                .lock()
                .unwrap()
                .insert(index, renewed.map_err(is_blocked))
                .is_none()
        );
    };
    store.renew(&all, &answer).await;
    let answers: Vec<_> = answers.into_inner().unwrap().into_values().collect();
    assert_eq!(
        answers,
        [
            Err(true),
            Ok(Renewed::Extended),
            Err(true),
            Ok(Renewed::Extended),
            Ok(Renewed::Lost)
        ]
    );
}

#[tokio::test]
async fn a_batch_of_releases_does_not_affect_other_readers() {
    let database = Database::create().await;
    let locks = locks(&database.url()).await;
    let read = |key| hold(locks.lock(key).mode(Mode::Read).ttl(10 * LONG));
    let staying = read("k").await;
    let leaving = join_all(["first", "k", "k"].map(read)).await;

    try_join_all(leaving.into_iter().map(distlock::LockGuard::release))
        .await
        .unwrap();
    staying.release().await.unwrap();
}
