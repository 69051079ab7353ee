//! Tests functions that receive a transaction from their caller, and whose lock stays held until
//! that transaction ends.

use std::time::Duration;

use distlock::store::{Acquired, Lock, Store};
use distlock::{LockError, LockMode, Mode, distributed_lock, postgres};
use harness::eventually::{eventually, soon};
use harness::postgres::Database;
use rstest::rstest;
use sqlx::{PgPool, Postgres};
use tokio_postgres::IsolationLevel;

use super::{client, locks};
use crate::calls::{FOREVER, hold, lock_and_release, release};
use crate::fixture::LONG;

#[distributed_lock(key = "user:<id>", wait = FOREVER, lease = lease)]
async fn edit(transaction: &mut sqlx::Transaction<'_, Postgres>, id: u32) -> Result<(), LockError> {
    postgres::sqlx_hold!(transaction, &lease).await
}

#[distributed_lock(key = "user:<id>", wait = FOREVER, idempotent = "1h", skip(transaction), lease = lease)]
async fn create(transaction: &tokio_postgres::Transaction<'_>, id: u32) -> Result<u32, LockError> {
    postgres::save(transaction, &lease, &id).await?;
    Ok(id)
}

/// The waiter's clock is paused, so only a notification can make it retry.
#[rstest]
#[tokio::test]
async fn a_waiter_is_woken_when_the_holders_transaction_commits_or_rolls_back(
    #[values("COMMIT", "ROLLBACK")] end: &str,
    #[values(LockMode::Exclusive, LockMode::Permits(1))] mode: LockMode,
) {
    let database = Database::create().await;
    let (locks, mut client) = (locks(&database.url()).await, client(&database.url()).await);
    let request = match mode {
        LockMode::Exclusive => locks.lock("k"),
        _ => locks.lock("k").permits(1),
    };
    let guard = hold(request).await;
    let transaction = client.transaction().await.unwrap();
    postgres::hold(&transaction, guard.lease()).await.unwrap();
    release(guard).await;

    let store = locks.store();
    let waiter = tokio::task::spawn_blocking(move || wait_without_timers(&store, mode));
    let listeners = "SELECT FROM pg_stat_activity \
                     WHERE datname = current_database() AND query = 'LISTEN distlock'";
    // Wait until the waiter has subscribed. Subscribing wakes the waiter once, and no event tells
    // us when it is waiting again, so we sleep. If the sleep is too short on a slow machine, the
    // test may miss a bug, but it won't fail spuriously.
    eventually("the subscription", async || {
        !database.query(listeners).await.is_empty()
    })
    .await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(!waiter.is_finished());
    transaction.batch_execute(end).await.unwrap();
    let acquired = soon("the wake-up", waiter).await.unwrap();
    assert!(matches!(acquired, Acquired::Granted(_)), "{acquired:?}");
}

/// Waits in the store's queue, on a runtime whose paused clock never advances.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn wait_without_timers(store: &dyn Store, mode: LockMode) -> Acquired {
    // Tokio doesn't advance the clock while a blocking task runs.
    let (_keep_paused, dropped) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || dropped.recv_timeout(2 * LONG));
    let mut lock = Lock::new("k", "0f8fad5b-d9cb-469f-a165-70867728950e", LONG);
    lock.mode = mode;
    lock.timeout = LONG;
    store.wait(lock, &|_| ()).unwrap().await.unwrap()
}

#[tokio::test]
async fn a_transaction_without_waiters_sends_no_notification() {
    let database = Database::create().await;
    let locks = locks(&database.url()).await;
    let mut listener = sqlx::postgres::PgListener::connect(&database.url())
        .await
        .unwrap();
    listener.listen("distlock").await.unwrap();
    let pool = PgPool::connect(&database.url()).await.unwrap();
    let mut transaction = pool.begin().await.unwrap();
    locks.scope(edit(&mut transaction, 1)).await.unwrap();
    transaction.commit().await.unwrap();
    database.run("NOTIFY distlock, 'last'").await;
    assert_eq!(listener.recv().await.unwrap().payload(), "last");
}

#[rstest]
#[case(IsolationLevel::RepeatableRead, "REPEATABLE READ")]
#[case(IsolationLevel::Serializable, "SERIALIZABLE")]
#[tokio::test]
async fn a_transaction_whose_snapshot_predates_the_lock_fails_with_a_clear_error(
    #[case] level: IsolationLevel,
    #[case] name: &str,
) {
    let database = Database::create().await;
    let (locks, mut client) = (locks(&database.url()).await, client(&database.url()).await);
    let pool = PgPool::connect(&database.url()).await.unwrap();
    let check = |error: LockError| {
        let text = error.to_string();
        assert!(!error.is_lost() && !error.is_transient(), "{text}");
        assert!(
            text.contains(name) && text.contains("READ COMMITTED"),
            "{text}"
        );
    };
    // Lock `user:1` once beforehand, so that the snapshot contains an earlier holder of that key
    // but no row for `user:2`.
    lock_and_release(&locks, "user:1").await;
    let begin = format!("BEGIN ISOLATION LEVEL {name}; SELECT 1");
    let mut transaction = pool.begin_with(sqlx::AssertSqlSafe(begin)).await.unwrap();
    check(locks.scope(edit(&mut transaction, 1)).await.unwrap_err());
    let start = client.build_transaction().isolation_level(level).start();
    let transaction = start.await.unwrap();
    transaction.batch_execute("SELECT 1").await.unwrap();
    check(locks.scope(create(&transaction, 2)).await.unwrap_err());
    transaction.rollback().await.unwrap();

    // Do what the error suggests, and acquire the lock before the transaction's first statement.
    let start = client.build_transaction().isolation_level(level).start();
    let transaction = start.await.unwrap();
    assert_eq!(locks.scope(create(&transaction, 2)).await.unwrap(), 2);
    transaction.commit().await.unwrap();
    assert!(locks.status("user:2").await.unwrap().result.is_some());
}

#[rstest]
#[tokio::test]
async fn a_nested_call_rejects_a_transaction_only_if_its_snapshot_predates_the_inner_lock(
    #[values(Mode::Exclusive, Mode::Read)] mode: Mode,
    #[values(true, false)] is_old: bool,
) {
    #[distributed_lock(key = "inner", global, lease = lease)]
    async fn write(transaction: &tokio_postgres::Transaction<'_>) -> Result<(), LockError> {
        postgres::hold(transaction, &lease).await
    }
    #[distributed_lock(key = "inner", global, mode = read, lease = lease)]
    async fn read(transaction: &tokio_postgres::Transaction<'_>) -> Result<(), LockError> {
        postgres::hold(transaction, &lease).await
    }
    let database = Database::create().await;
    let (locks, mut client) = (locks(&database.url()).await, client(&database.url()).await);
    let outer = locks.lock("outer").run(async {
        let start = client.build_transaction();
        let start = start
            .isolation_level(IsolationLevel::RepeatableRead)
            .start();
        let transaction = start.await.unwrap();
        if is_old {
            transaction.batch_execute("SELECT 1").await.unwrap();
        }
        match mode {
            Mode::Read => read(&transaction).await,
            _ => write(&transaction).await,
        }
    });
    let held = locks.scope(outer).await;
    let refused = held.map_err(|error| error.to_string().contains("REPEATABLE READ"));
    assert_eq!(refused, if is_old { Err(true) } else { Ok(()) });
}

/// The call couldn't see the first call's result, so it would repeat the work.
#[tokio::test]
async fn a_second_idempotent_call_for_a_key_in_one_transaction_fails() {
    let database = Database::create().await;
    let (locks, mut client) = (locks(&database.url()).await, client(&database.url()).await);
    let transaction = client.transaction().await.unwrap();
    locks.scope(create(&transaction, 1)).await.unwrap();
    locks.scope(create(&transaction, 2)).await.unwrap();

    let again = soon("the refusal", locks.scope(create(&transaction, 1)));
    let error = again.await.unwrap_err();
    assert!(matches!(error, LockError::WouldDeadlock { .. }), "{error}");

    // The transaction is still usable.
    transaction.commit().await.unwrap();
    lock_and_release(&locks, "user:1").await;
}

/// Each transaction stays open long enough for the waiting call to run its deadlock check, which
/// must not report a deadlock.
#[tokio::test]
async fn waiting_for_another_transaction_in_the_same_task_is_not_reported_as_a_deadlock() {
    let database = Database::create().await;
    let locks = locks(&database.url()).await;
    let pool = PgPool::connect(&database.url()).await.unwrap();
    let twice = async || {
        for _ in 0..2 {
            let mut transaction = pool.begin().await.unwrap();
            locks.scope(edit(&mut transaction, 1)).await.unwrap();
            tokio::time::sleep(Duration::from_millis(600)).await;
            transaction.commit().await.unwrap();
        }
    };
    tokio::join!(twice(), twice());
}
