//! Tests calls that reuse a lock which their caller's transaction still holds.

use std::mem::replace;
use std::time::Duration;

use distlock::{FencingToken, Lease, LockError, LockManager, Mode, distributed_lock, postgres};
use harness::eventually::{eventually, soon};
use harness::postgres::Database;
use rstest::rstest;
use sqlx::{Acquire, PgPool, Postgres};

use super::locks;
use crate::calls::{FOREVER, hold, release};

type Transaction<'a> = sqlx::Transaction<'a, Postgres>;

#[distributed_lock(key = "shop", global, wait = FOREVER)]
#[distributed_lock(key = "order:<id>", lease = lease)]
async fn ship(transaction: &mut Transaction<'_>, id: u32) -> Result<(), LockError> {
    postgres::sqlx_hold!(transaction, &lease).await
}

#[distributed_lock(key = "shop", global)]
#[distributed_lock(key = "order:<id>", lease = lease)]
async fn try_ship(transaction: &mut Transaction<'_>, id: u32) -> Result<(), LockError> {
    postgres::sqlx_hold!(transaction, &lease).await
}

#[distributed_lock(keys = ["shop", "region"], global, wait = FOREVER, release = background)]
#[distributed_lock(key = "order:<id>", lease = lease)]
async fn export(transaction: &mut Transaction<'_>, id: u32) -> Result<(), LockError> {
    postgres::sqlx_hold!(transaction, &lease).await
}

#[distributed_lock(key = "shop", global, mode = read, wait = FOREVER)]
#[distributed_lock(key = "order:<id>", lease = lease)]
async fn pack(transaction: &mut Transaction<'_>, id: u32) -> Result<(), LockError> {
    postgres::sqlx_hold!(transaction, &lease).await
}

#[distributed_lock(key = "shop", global, wait = FOREVER)]
#[distributed_lock(key = "order:<id>", idempotent = "1h", skip(transaction), lease = lease)]
async fn bill(transaction: &mut Transaction<'_>, id: u32) -> Result<u32, LockError> {
    postgres::sqlx_save!(transaction, &lease, &id).await?;
    Ok(id)
}

/// Runs `first`, and then calls `hold` unless `first` returns `false`.
#[distributed_lock(key = "shop", global, wait = FOREVER, fencing_token = token, lease = lease)]
async fn edit(
    transaction: &mut Transaction<'_>,
    first: impl AsyncFnOnce(&Lease) -> bool,
) -> Result<FencingToken, LockError> {
    if first(&lease).await {
        postgres::sqlx_hold!(transaction, &lease).await?;
    }
    Ok(token)
}

/// Returns a database, a pool, and two lock managers that stand for two processes.
async fn shop() -> (Database, PgPool, LockManager, LockManager) {
    let database = Database::create().await;
    let url = database.url();
    let pool = PgPool::connect(&url).await.unwrap();
    (database, pool, locks(&url).await, locks(&url).await)
}

async fn until_a_caller_waits(locks: &LockManager) {
    let has_waiter = async || !locks.status("shop").await.unwrap().waiters.is_empty();
    eventually("the waiter", has_waiter).await;
}

#[rstest]
#[case::waiting(ship)]
#[case::without_wait(try_ship)]
#[case::several_keys(export)]
#[case::reader(pack)]
#[tokio::test]
async fn a_transaction_can_call_again_while_a_writer_waits_for_it(
    #[case] call: impl AsyncFn(&mut Transaction<'static>, u32) -> Result<(), LockError>,
    #[values(true, false)] is_local_writer: bool,
) {
    let (_database, pool, locks, other) = shop().await;
    let mut transaction = pool.begin().await.unwrap();
    locks.scope(call(&mut transaction, 1)).await.unwrap();

    let writers = if is_local_writer { &locks } else { &other };
    let writer = tokio::spawn(writers.lock("shop").wait(FOREVER).acquire());
    until_a_caller_waits(&other).await;

    for id in [2, 3, 3] {
        let calling = locks.scope(call(&mut transaction, id));
        soon("the call", calling).await.unwrap();
    }
    for key in ["shop", "order:1", "order:2", "order:3"] {
        assert!(other.lock(key).acquire().await.unwrap_err().is_busy());
    }
    assert!(!writer.is_finished());

    transaction.commit().await.unwrap();
    release(soon("the writer", writer).await.unwrap().unwrap()).await;
}

#[tokio::test]
async fn calls_can_save_their_results_under_a_reused_lock_behind_a_pooler() {
    let database = Database::create().await;
    let locks = locks(&database.pooled_url()).await;
    let pool = PgPool::connect(&database.url()).await.unwrap();

    let mut transaction = pool.begin().await.unwrap();
    for id in 1..=3 {
        let billing = locks.scope(bill(&mut transaction, id));
        soon("the call", billing).await.unwrap();
    }
    transaction.commit().await.unwrap();

    for key in ["order:1", "order:2", "order:3"] {
        assert!(locks.status(key).await.unwrap().result.is_some());
    }
}

#[tokio::test]
async fn each_call_has_a_higher_fencing_token_even_if_it_does_not_call_hold() {
    let (_database, pool, locks, other) = shop().await;
    let mut transaction = pool.begin().await.unwrap();

    let mut tokens = Vec::new();
    for holds in [true, false, false, true] {
        let editing = edit(&mut transaction, async |_| holds);
        tokens.push(locks.scope(editing).await.unwrap());
    }
    transaction.commit().await.unwrap();

    let next = hold(other.lock("shop").fencing_token(true)).await;
    tokens.extend(next.lease().fencing_token());
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
}

/// The new transaction has the address of the old one, which ends while the function is running.
#[rstest]
#[case::open("SELECT 1", false)]
#[case::committed("COMMIT", false)]
#[case::rolled_back("ROLLBACK", true)]
#[tokio::test]
async fn another_transaction_can_use_the_lock_only_if_the_first_one_rolls_back(
    #[case] end: &'static str,
    #[case] succeeds: bool,
) {
    let (_database, pool, locks, other) = shop().await;
    let mut transaction = pool.begin().await.unwrap();
    locks.scope(ship(&mut transaction, 1)).await.unwrap();
    let mut old = replace(&mut transaction, pool.begin().await.unwrap());

    let editing = edit(&mut transaction, async |_| {
        sqlx::raw_sql(end).execute(&mut *old).await.unwrap();
        assert!(other.lock("shop").acquire().await.unwrap_err().is_busy());
        true
    });
    let edited = soon("the call", locks.scope(editing)).await;

    if succeeds {
        edited.unwrap();
    } else {
        assert!(matches!(edited, Err(LockError::WouldDeadlock { key, .. }) if key == "shop"));
        let query = sqlx::raw_sql("SELECT 1").execute(&mut *transaction);
        assert!(query.await.is_err(), "the transaction must have failed");
    }
}

/// Without `hold`, the function's result is only good if nothing was committed while it was running.
#[rstest]
#[case::committed("COMMIT", false)]
#[case::rolled_back("ROLLBACK", true)]
#[tokio::test]
async fn a_call_that_skips_hold_fails_if_another_transaction_commits_under_its_lock(
    #[case] end: &'static str,
    #[case] succeeds: bool,
) {
    let (_database, pool, locks, other) = shop().await;
    let mut transaction = pool.begin().await.unwrap();
    locks.scope(ship(&mut transaction, 1)).await.unwrap();
    let mut old = replace(&mut transaction, pool.begin().await.unwrap());

    let editing = edit(&mut transaction, async |_| {
        sqlx::raw_sql(end).execute(&mut *old).await.unwrap();
        false
    });
    let edited = soon("the call", locks.scope(editing)).await;

    if succeeds {
        edited.unwrap();
    } else {
        assert!(matches!(edited, Err(LockError::WouldDeadlock { key, .. }) if key == "shop"));
    }
    release(hold(other.lock("shop").wait(FOREVER)).await).await;
}

/// The lock's row then names a subtransaction instead of the transaction. All the savepoints have
/// the same address.
#[tokio::test]
async fn a_lock_held_under_a_savepoint_is_reused_only_by_the_same_transaction() {
    let (_database, pool, locks, _) = shop().await;
    let ship_in_savepoint = async |transaction: &mut Transaction<'static>, id| {
        let mut savepoint = transaction.begin().await.unwrap();
        locks.scope(export(&mut savepoint, id)).await?;
        savepoint.commit().await.unwrap();
        Ok::<_, LockError>(())
    };

    // The other transaction has the lower ID, so the subtransactions could also be its own.
    let (mut own, mut other) = (pool.begin().await.unwrap(), pool.begin().await.unwrap());
    let query = sqlx::raw_sql("SELECT txid_current()");
    query.execute(&mut *other).await.unwrap();

    for id in 1..=4 {
        let transaction = if id < 4 { &mut own } else { &mut other };
        let shipped = soon("the call", ship_in_savepoint(transaction, id)).await;
        match shipped {
            Ok(()) => assert!(id < 4),
            Err(error) => assert!(id == 4 && matches!(error, LockError::WouldDeadlock { .. })),
        }
    }
}

#[tokio::test]
async fn a_first_call_sends_the_same_statement_as_a_call_that_borrows_no_transaction() {
    let (_database, pool, locks, _) = shop().await;
    let guard = hold(locks.lock("order")).await;
    let plain = postgres::hold_statement(guard.lease()).unwrap();

    let mut transaction = pool.begin().await.unwrap();
    let editing = edit(&mut transaction, async |lease| {
        let statement = postgres::hold_statement(lease).unwrap();
        assert_eq!(statement.sql(), plain.sql());
        assert_eq!(statement.parameter(), postgres::hold_parameter(lease));
        true
    });
    locks.scope(editing).await.unwrap();
}

#[tokio::test]
async fn a_nested_calls_open_transaction_keeps_the_next_call_out() {
    #[distributed_lock(key = "shop", global, lease = lease)]
    async fn nested(transaction: &mut Transaction<'_>) -> Result<(), LockError> {
        postgres::sqlx_hold!(transaction, &lease).await
    }

    let (_database, pool, locks, _) = shop().await;
    let (mut outer, mut inner) = (pool.begin().await.unwrap(), pool.begin().await.unwrap());
    let editing = edit(&mut outer, async |_| nested(&mut inner).await.is_ok());
    locks.scope(editing).await.unwrap();

    let shipping = locks.scope(ship(&mut outer, 1));
    let error = soon("the refusal", shipping).await.unwrap_err();
    assert!(matches!(error, LockError::WouldDeadlock { .. }), "{error}");
}

#[tokio::test]
async fn a_lock_is_not_reused_after_its_transaction_has_ended() {
    let (_database, pool, locks, other) = shop().await;
    let mut transaction = pool.begin().await.unwrap();
    for id in [1, 2] {
        locks.scope(try_ship(&mut transaction, id)).await.unwrap();
    }
    let old = replace(&mut transaction, pool.begin().await.unwrap());
    old.commit().await.unwrap();

    let _holder = hold(other.lock("shop")).await;
    let error = locks.scope(try_ship(&mut transaction, 3)).await;
    assert!(error.unwrap_err().is_busy());
}

/// Nothing would check that the bare SQL function runs in the right transaction.
#[tokio::test]
async fn the_parameter_alone_cannot_hold_a_reused_lock() {
    let (_database, pool, locks, _) = shop().await;
    let mut transaction = pool.begin().await.unwrap();
    locks.scope(ship(&mut transaction, 1)).await.unwrap();

    let editing = edit(&mut transaction, async |lease| {
        let query = sqlx::query("SELECT distlock_hold($1)").bind(postgres::hold_parameter(lease));
        let error = query.execute(&pool).await.unwrap_err();
        assert_eq!(error.as_database_error().unwrap().code().unwrap(), "DL001");
        false
    });
    locks.scope(editing).await.unwrap();
}

#[tokio::test]
async fn a_transaction_cannot_upgrade_its_read_lock() {
    let (_database, pool, locks, other) = shop().await;
    let mut transaction = pool.begin().await.unwrap();
    locks.scope(pack(&mut transaction, 1)).await.unwrap();

    let shipping = locks.scope(ship(&mut transaction, 2));
    let error = soon("the refusal", shipping).await.unwrap_err();
    assert!(matches!(error, LockError::WouldDeadlock { .. }), "{error}");

    transaction.commit().await.unwrap();
    release(hold(other.lock("shop").mode(Mode::Read).wait(FOREVER)).await).await;
}

/// sqlx rolls back in the background, so the next call can find the old transaction still open.
#[tokio::test]
#[ignore = "races a clock"]
async fn calls_succeed_while_the_previous_transaction_is_rolling_back() {
    let (_database, pool, locks, _) = shop().await;
    for round in 0..10 {
        let mut transaction = pool.begin().await.unwrap();
        for id in 0..3 {
            let shipping = ship(&mut transaction, 3 * round + id);
            locks.scope(shipping).await.unwrap();
        }
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(50)).await;
            drop(transaction);
        });
    }
}
