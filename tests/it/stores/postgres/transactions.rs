//! Tests that a function's transaction keeps the lock held, even after the lease has expired.

use std::time::Duration;

use distlock::{LockError, LockManager, LostReason, Mode, postgres};
use harness::eventually::soon;
use harness::postgres::Database;
use rstest::rstest;
use tokio_postgres::IsolationLevel;

use super::{client, locks};
use crate::fixture::builder;

const LONG: Duration = Duration::from_secs(60);

/// The test expires the lease in the store, as would happen while the holder's process is paused.
#[rstest]
#[tokio::test]
async fn an_expired_lock_stays_held_until_its_transaction_ends(
    #[values("COMMIT", "ROLLBACK")] end: &str,
) {
    let database = Database::create().await;
    let (locks, mut client) = (locks(&database.url()).await, client(&database.url()).await);
    let (held, _plain) = (
        locks.lock("held").acquire().await.unwrap(),
        locks.lock("plain").acquire().await.unwrap(),
    );
    let transaction = client.transaction().await.unwrap();
    postgres::hold(&transaction, held.lease()).await.unwrap();
    database
        .run("UPDATE distlock_locks SET expires = now()")
        .await;
    drop(
        locks
            .lock("plain")
            .acquire()
            .await
            .expect("only `hold` keeps a lock"),
    );
    for request in [
        locks.lock("held"),
        locks.lock("held").wait(Duration::from_secs(3)),
    ] {
        let refused = request.acquire().await.unwrap_err();
        assert!(
            refused
                .to_string()
                .contains("whose transaction is still open"),
            "{refused}"
        );
    }
    let second = tokio::spawn(locks.lock("held").wait(LONG).acquire());
    transaction.batch_execute(end).await.unwrap();
    drop(second.await.unwrap().unwrap());
}

#[rstest]
#[case(IsolationLevel::ReadCommitted)]
#[case(IsolationLevel::RepeatableRead)]
#[case(IsolationLevel::Serializable)]
#[tokio::test]
async fn a_transaction_fails_if_another_caller_holds_the_lock(#[case] level: IsolationLevel) {
    let database = Database::create().await;
    let (locks, mut client) = (locks(&database.url()).await, client(&database.url()).await);
    for mode in [Mode::Exclusive, Mode::Read] {
        let first = locks
            .lock("order:42")
            .mode(mode)
            .ttl(LONG)
            .acquire()
            .await
            .unwrap();
        let transaction = client
            .build_transaction()
            .isolation_level(level)
            .start()
            .await
            .unwrap();
        // Take the snapshot now. At the stricter isolation levels, a transaction sees the data as
        // it was at the time of its first statement.
        transaction
            .query("SELECT FROM distlock_locks", &[])
            .await
            .unwrap();
        database
            .run("UPDATE distlock_locks SET expires = '-infinity'; DELETE FROM distlock_callers")
            .await;
        let second = locks.lock("order:42").acquire().await.unwrap();
        let error = postgres::hold(&transaction, first.lease())
            .await
            .unwrap_err();
        assert!(
            error.is_lost() || !matches!(level, IsolationLevel::ReadCommitted),
            "{error}"
        );
        let committed = transaction.batch_execute("SELECT 1").await;
        assert!(committed.is_err(), "the transaction must have failed");
        transaction.rollback().await.unwrap();
        second.release().await.unwrap();
        drop(first);
    }
}

#[rstest]
#[tokio::test]
async fn revoking_a_lock_does_not_wait_for_or_abort_the_holders_transaction(
    #[values(Mode::Exclusive, Mode::Read)] mode: Mode,
) {
    let database = Database::create().await;
    let (locks, mut client) = (locks(&database.url()).await, client(&database.url()).await);
    let guard = locks
        .lock("k")
        .mode(mode)
        .ttl(10 * LONG)
        .acquire()
        .await
        .unwrap();
    let transaction = client.transaction().await.unwrap();
    postgres::hold(&transaction, guard.lease()).await.unwrap();
    assert_eq!(
        soon("the revocation", locks.revoke("k"))
            .await
            .unwrap()
            .len(),
        1
    );
    guard.release().await.unwrap();
    assert!(locks.lock("k").acquire().await.unwrap_err().is_busy());
    let listed = locks.list("").into_vec().await.unwrap();
    assert!(
        matches!(&listed[0].holders[..], [holder] if holder.is_kept_by_transaction),
        "{listed:?}"
    );
    assert!(
        locks
            .revoke("k")
            .await
            .unwrap_err()
            .to_string()
            .contains("pg_terminate_backend")
    );
    transaction.commit().await.unwrap();
    assert_eq!(locks.list("").into_vec().await.unwrap(), []);

    let guard = locks
        .lock("k")
        .mode(mode)
        .ttl(10 * LONG)
        .acquire()
        .await
        .unwrap();
    locks.revoke("k").await.unwrap();
    assert!(
        postgres::hold(&client.transaction().await.unwrap(), guard.lease())
            .await
            .unwrap_err()
            .is_lost()
    );
}

#[tokio::test]
async fn holding_a_lock_in_a_transaction_fails_if_the_lock_was_already_lost() {
    let database = Database::create().await;
    let (locks, mut client) = (locks(&database.url()).await, client(&database.url()).await);
    let guard = locks.lock("order:42").ttl(LONG).acquire().await.unwrap();
    database.run("DELETE FROM distlock_locks").await;
    let transaction = client.transaction().await.unwrap();
    let error = postgres::hold(&transaction, guard.lease())
        .await
        .unwrap_err();
    assert!(
        matches!(
            error,
            LockError::Lost {
                reason: LostReason::Gone,
                ..
            }
        ),
        "{error}"
    );
    assert!(!guard.lease().is_held(), "the lease ends with the loss");
}

/// A writer must wait for a transaction that holds a read lock or a permit.
#[rstest]
#[case::reader(|locks: &LockManager| locks.lock("prices").mode(Mode::Read))]
#[case::permit(|locks: &LockManager| locks.lock("prices").permits(3))]
#[tokio::test]
async fn a_shared_lock_stays_held_until_its_transaction_commits(
    #[case] request: fn(&LockManager) -> distlock::LockRequest,
) {
    let database = Database::create().await;
    let (locks, mut client) = (locks(&database.url()).await, client(&database.url()).await);
    let reader = request(&locks).acquire().await.unwrap();
    let transaction = client.transaction().await.unwrap();
    postgres::hold(&transaction, reader.lease()).await.unwrap();
    reader.release().await.unwrap();
    assert!(locks.lock("prices").acquire().await.unwrap_err().is_busy());
    let writer = tokio::spawn(locks.lock("prices").wait(LONG).acquire());
    transaction.commit().await.unwrap();
    drop(
        soon("the writer to get the lock", writer)
            .await
            .unwrap()
            .unwrap(),
    );
}

/// Within a process, a lock is normally handed from one caller to the next without a request to the
/// store. That shortcut must not be taken while a transaction holds the lock.
#[tokio::test]
async fn a_waiter_in_the_same_process_waits_for_the_holders_transaction() {
    let database = Database::create().await;
    let (locks, mut client) = (locks(&database.url()).await, client(&database.url()).await);
    let first = locks.lock("order:42").wait(LONG).acquire().await.unwrap();
    let transaction = client.transaction().await.unwrap();
    postgres::hold(&transaction, first.lease()).await.unwrap();
    let second = tokio::spawn(locks.lock("order:42").wait(LONG).acquire());
    tokio::task::yield_now().await;
    first.release().await.unwrap();
    // Give the second caller time to acquire the lock, in case it wrongly can.
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(!second.is_finished(), "the transaction is still open");
    transaction.commit().await.unwrap();
    drop(
        soon("the second caller to get the lock", second)
            .await
            .unwrap()
            .unwrap(),
    );
}

/// The next call in this process may reuse the same lock token, so a matching token doesn't prove
/// that the earlier call still holds the lock.
#[tokio::test]
async fn holding_a_lock_in_a_transaction_fails_if_the_call_has_already_released_it() {
    let database = Database::create().await;
    let (locks, mut client) = (locks(&database.url()).await, client(&database.url()).await);
    let guard = locks.lock("order:42").wait(LONG).acquire().await.unwrap();
    let lease = guard.lease().clone();
    let next = tokio::spawn(locks.lock("order:42").wait(LONG).acquire());
    tokio::task::yield_now().await;
    guard.release().await.unwrap();
    let next = soon("the next caller to get the lock", next)
        .await
        .unwrap()
        .unwrap();
    let transaction = client.transaction().await.unwrap();
    let held = transaction
        .query(
            "SELECT distlock_hold($1)",
            &[&postgres::hold_parameter(&lease)],
        )
        .await;
    assert_eq!(held.unwrap_err().code().unwrap().code(), "DL001");
    next.release().await.unwrap();
}

/// The `public` schema, which comes first in the search path, contains another service's distlock
/// tables.
#[tokio::test]
async fn a_transaction_can_hold_a_lock_that_is_stored_in_a_custom_schema() {
    let database = Database::create().await;
    locks(&database.url()).await;
    let locks = builder(database.url())
        .schema("billing")
        .build()
        .await
        .unwrap();
    locks.migrate().await.unwrap();
    let guard = locks.lock("order:42").acquire().await.unwrap();
    let mut client = client(&database.url()).await;
    let transaction = client.transaction().await.unwrap();
    postgres::hold(&transaction, guard.lease()).await.unwrap();
}
