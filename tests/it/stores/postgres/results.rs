//! Tests that the result of an idempotent call commits in the same transaction as its work.

use std::time::Duration;

use distlock::{Lease, LockError, LockEventKind, LockManager, distributed_lock, postgres};
use futures_util::future::join_all;
use harness::eventually::{eventually, soon};
use harness::postgres::Database;
use rstest::rstest;
use tokio_postgres::{Client, IsolationLevel};

use super::{client, locks};
use crate::calls::SHORT_TTL;

/// Writes a receipt and saves it as the result in one transaction, then ends the transaction with
/// the SQL statement in `end`.
#[distributed_lock(key = "order:<id>", wait = "30s", idempotent = "24h", skip(receipt, end, client), lease = lease, manager = locks)]
async fn pay(
    locks: &LockManager,
    client: &mut Client,
    id: u32,
    receipt: &str,
    end: &str,
) -> Result<String, LockError> {
    let transaction = client.transaction().await.unwrap();
    transaction
        .execute("INSERT INTO receipts VALUES ($1)", &[&receipt])
        .await
        .unwrap();
    postgres::save(&transaction, &lease, &receipt).await?;
    transaction.batch_execute(end).await.unwrap();
    Ok(receipt.to_owned())
}

async fn shop() -> (Database, LockManager, Client) {
    let database = Database::create().await;
    database.run("CREATE TABLE receipts (receipt text)").await;
    let (locks, client) = (locks(&database.url()).await, client(&database.url()).await);
    (database, locks, client)
}

#[tokio::test]
async fn a_functions_writes_and_its_result_are_committed_in_the_same_transaction() {
    let (database, locks, mut client) = shop().await;
    assert_eq!(
        pay(&locks, &mut client, 42, "first", "COMMIT")
            .await
            .unwrap(),
        "first"
    );
    assert_eq!(
        pay(&locks, &mut client, 42, "second", "COMMIT")
            .await
            .unwrap(),
        "first"
    );
    assert_eq!(
        database.query("SELECT receipt FROM receipts").await.len(),
        1
    );
    assert!(locks.forget("order:42").await.unwrap());
    assert_eq!(
        pay(&locks, &mut client, 42, "third", "COMMIT")
            .await
            .unwrap(),
        "third"
    );
}

#[tokio::test]
async fn the_function_runs_again_after_a_rollback() {
    let (database, locks, mut client) = shop().await;
    assert_eq!(
        pay(&locks, &mut client, 42, "first", "ROLLBACK")
            .await
            .unwrap(),
        "first"
    );
    assert_eq!(
        pay(&locks, &mut client, 42, "second", "COMMIT")
            .await
            .unwrap(),
        "second"
    );
    assert_eq!(
        database.query("SELECT receipt FROM receipts").await,
        [[Some("second".to_owned())]]
    );
}

#[tokio::test]
async fn a_key_is_left_in_doubt_if_its_saved_result_is_rolled_back() {
    let (database, _, mut client) = shop().await;
    let (sender, mut outcomes) = tokio::sync::mpsc::unbounded_channel();
    let builder = crate::fixture::builder(database.url()).listener(move |event| {
        if let LockEventKind::InDoubt { outcome, .. } = event.kind {
            sender.send(outcome).unwrap();
        }
    });
    let locks = builder.build().await.unwrap();
    let rolls_back = async {
        let transaction = client.transaction().await.unwrap();
        postgres::save(&transaction, &Lease::current().unwrap(), &7).await?;
        Err::<u32, _>(LockError::NotInstalled)
    };
    locks
        .lock("k")
        .idempotent(Duration::from_hours(24))
        .name("work")
        .at_most_once()
        .run(rolls_back)
        .await
        .unwrap_err();
    assert_eq!(soon("the event", outcomes.recv()).await, Some("left"));
    assert!(locks.doubt("k").await.unwrap().is_some());
}

/// Makes an at-most-once call that saves its result in the caller's transaction.
async fn pay_in(transaction: &tokio_postgres::Transaction<'_>, locks: &LockManager, key: &str) {
    let saves = async {
        postgres::save(transaction, &Lease::current().unwrap(), &7).await?;
        Ok::<_, LockError>(7)
    };
    let request = locks
        .lock(key)
        .idempotent(Duration::from_hours(24))
        .name("work");
    request.at_most_once().run(saves).await.unwrap();
}

#[tokio::test]
async fn a_function_does_not_start_its_transaction_on_a_key_in_doubt() {
    let (database, locks, mut client) = shop().await;
    let request = locks
        .lock("order:1")
        .idempotent(Duration::from_hours(24))
        .name("pay");
    let attempt = request
        .at_most_once()
        .run(async { Err::<u32, _>(LockError::NotInstalled) });
    attempt.await.unwrap_err();

    let paid = pay(&locks, &mut client, 1, "first", "COMMIT").await;
    assert!(matches!(paid, Err(LockError::InDoubt { .. })), "{paid:?}");
    assert_eq!(
        database.query("SELECT FROM receipts").await,
        [] as [Vec<Option<String>>; 0]
    );
}

const MARKS: &str = "SELECT FROM distlock_results WHERE key LIKE '%.mark'";

/// The transaction itself must delete the in-progress marker of the at-most-once call, because the
/// process may exit right after the commit.
#[tokio::test]
async fn a_commit_after_the_call_returns_deletes_the_in_progress_marker() {
    let (database, locks, mut client) = shop().await;
    let transaction = client.transaction().await.unwrap();
    pay_in(&transaction, &locks, "k").await;
    assert_eq!(database.query(MARKS).await.len(), 1);
    let own_view = transaction.query(MARKS, &[]).await.unwrap();
    assert_eq!(own_view.len(), 0, "the transaction deletes the mark");
    transaction.commit().await.unwrap();
    assert_eq!(database.query(MARKS).await.len(), 0);
}

#[tokio::test]
async fn saving_a_result_in_plain_sql_deletes_the_in_progress_marker() {
    let (database, locks, mut client) = shop().await;
    let transaction = client.transaction().await.unwrap();
    let saves = async {
        let call = postgres::save_parameter(&Lease::current().unwrap(), &7)?;
        let saving = transaction
            .execute("SELECT distlock_save($1)", &[&call])
            .await;
        saving.unwrap();
        Ok::<_, LockError>(7)
    };
    let request = locks
        .lock("k")
        .idempotent(Duration::from_hours(24))
        .name("work");
    request.at_most_once().run(saves).await.unwrap();
    transaction.commit().await.unwrap();
    eventually("the deletion of the mark", async || {
        database.query(MARKS).await.is_empty()
    })
    .await;
}

#[tokio::test]
async fn serializable_saves_of_different_keys_do_not_conflict() {
    let (database, locks, first) = shop().await;
    let mut clients = [first, client(&database.url()).await];
    let mut transactions = Vec::new();
    for (client, key) in clients.iter_mut().zip(["a", "b"]) {
        let builder = client
            .build_transaction()
            .isolation_level(IsolationLevel::Serializable);
        let transaction = builder.start().await.unwrap();
        pay_in(&transaction, &locks, key).await;
        transactions.push(transaction);
    }
    for transaction in transactions {
        transaction.commit().await.unwrap();
    }
    eventually("the deletion of the marks", async || {
        database.query(MARKS).await.is_empty()
    })
    .await;
}

#[tokio::test]
async fn a_recovered_result_is_not_returned_to_a_call_with_a_different_fingerprint() {
    let (database, locks, _) = shop().await;
    let refusal = "ALTER TABLE distlock_results ADD CHECK (result NOT LIKE '%refuse me%')";
    database.run(refusal).await;
    let pay = |locks: &LockManager, cents: u32| {
        let request = locks
            .lock("k")
            .wait(10 * SHORT_TTL)
            .idempotent(100 * SHORT_TTL)
            .name("work");
        let request = request.fingerprint(&cents).at_most_once();
        let request = request.recover(SHORT_TTL, || async { Ok(Some("found".to_owned())) });
        request.run(async { Ok::<_, LockError>("refuse me".to_owned()) })
    };
    assert_eq!(pay(&locks, 100).await.unwrap(), "refuse me");
    locks.shutdown(10 * SHORT_TTL).await;
    let other = super::locks(&database.url()).await;
    assert_eq!(pay(&other, 100).await.unwrap(), "found");
    let refused = pay(&other, 900).await;
    assert!(
        matches!(refused, Err(LockError::DifferentRequest { .. })),
        "{refused:?}"
    );
}

/// After the call returns, a background task watches the caller's transaction. When the transaction
/// rolls back, the task records in the call's in-progress marker that the attempt has ended.
#[tokio::test]
async fn a_rollback_after_the_call_returns_is_recorded_in_the_in_progress_marker() {
    let (database, locks, mut client) = shop().await;
    let transaction = client.transaction().await.unwrap();
    pay_in(&transaction, &locks, "k").await;
    transaction.rollback().await.unwrap();
    let ended = format!("{MARKS} AND result LIKE '%ended%'");
    eventually("the end in the mark", async || {
        database.query(&ended).await.len() == 1
    })
    .await;
    assert!(locks.doubt("k").await.unwrap().is_some());
}

/// An open transaction has deleted the in-progress marker of an at-most-once call. A request to
/// replace the marker must fail instead of waiting, or it would hold up the rest of its batch.
#[tokio::test]
async fn replacing_an_in_progress_marker_does_not_wait_for_an_open_transaction() {
    let (_database, locks, mut client) = shop().await;
    let transaction = client.transaction().await.unwrap();
    pay_in(&transaction, &locks, "k").await;
    let mut lock = distlock::store::Lock::new("k%distlock.mark", "", Duration::ZERO);
    lock.timeout = Duration::from_secs(60);
    let text = locks.store().result(lock).await.unwrap().unwrap();
    let store = locks.store();
    let replaced = store.replace_result(lock, Some(&text), "new", lock.timeout);
    let error = replaced.await.unwrap_err();
    assert!(error.is_transient() && !error.is_unanswered(), "{error}");
}

#[tokio::test]
async fn batched_calls_create_replace_and_delete_in_progress_markers() {
    let (database, locks, _) = shop().await;
    let pay = |order: u32| {
        let request = locks
            .lock(format!("order:{order}"))
            .idempotent(Duration::from_hours(24))
            .name("work");
        let outcome = match order % 3 {
            0 => Ok(order),
            1 => Err(LockError::NotInstalled),
            _ => Err(LockError::AlreadyInstalled),
        };
        let request = request
            .at_most_once()
            .definite(|error| matches!(error, LockError::AlreadyInstalled));
        request.run(async { outcome })
    };
    join_all((0..90).map(pay)).await;
    for (order, again) in (0..).zip(join_all((0..90).map(pay)).await) {
        match (order % 3, again) {
            (0, Ok(paid)) => assert_eq!(paid, order),
            (1, Err(LockError::InDoubt { .. })) | (2, Err(LockError::AlreadyInstalled)) => {}
            other => panic!("order {order}: {other:?}"),
        }
    }
    for (state, count) in [("running", 0), ("ended", 30), ("cleared", 30)] {
        let sql = format!("SELECT FROM distlock_results WHERE result LIKE '%\"state\":\"{state}%'");
        assert_eq!(database.query(&sql).await.len(), count, "{state}");
    }
}

/// The result appears after the caller has checked for a saved result and found none, but before
/// the caller acquires the lock.
#[tokio::test]
async fn a_result_saved_just_before_the_lock_is_acquired_is_replayed() {
    let (database, locks, mut client) = shop().await;
    pay(&locks, &mut client, 42, "first", "COMMIT")
        .await
        .unwrap();
    database
        .run("UPDATE distlock_results SET expires = '-infinity'")
        .await;
    let other = super::client(&database.url()).await;
    other
        .batch_execute("BEGIN; LOCK TABLE distlock_locks")
        .await
        .unwrap();
    let comes_back = async {
        let blocked =
            "SELECT FROM pg_locks WHERE relation = 'distlock_locks'::regclass AND NOT granted";
        let waits = || async { !database.query(blocked).await.is_empty() };
        eventually("the call to wait for the table", waits).await;
        other
            .batch_execute("UPDATE distlock_results SET expires = 'infinity'; COMMIT")
            .await
            .unwrap();
    };
    let (second, ()) = tokio::join!(pay(&locks, &mut client, 42, "second", "COMMIT"), comes_back);
    assert_eq!(second.unwrap(), "first");
    assert_eq!(
        database.query("SELECT receipt FROM receipts").await.len(),
        1
    );
}

/// Another process sees the result as soon as the transaction commits, even though the function is
/// still running.
#[tokio::test]
async fn waiting_callers_see_the_result_once_the_transaction_commits() {
    #[distributed_lock(key = "order:<id>", idempotent = "24h", skip(client, started), lease = lease, manager = locks)]
    async fn pay_slowly(
        locks: &LockManager,
        client: &mut Client,
        id: u32,
        started: tokio::sync::mpsc::Sender<()>,
    ) -> Result<String, LockError> {
        let transaction = client.transaction().await.unwrap();
        postgres::save(&transaction, &lease, &"slow").await?;
        started.send(()).await.unwrap();
        // Give the other caller time to join the queue.
        tokio::time::sleep(Duration::from_millis(300)).await;
        transaction.commit().await.unwrap();
        std::future::pending().await
    }
    let (database, locks, mut client) = shop().await;
    let elsewhere = super::locks(&database.url()).await;
    let (started, mut starts) = tokio::sync::mpsc::channel::<()>(1);
    let first = pay_slowly(&locks, &mut client, 42, started);
    let second = async {
        starts.recv().await.unwrap();
        elsewhere
            .lock("order:42")
            .wait(Duration::from_secs(30))
            .idempotent(Duration::from_secs(60))
            .name("work")
            .run(async { Ok::<_, LockError>("runs again".to_owned()) })
            .await
    };
    let second = tokio::select! {
        _ = first => panic!("it never ends"),
        second = soon("the result", second) => second,
    };
    // The second call finds the saved result, so its function doesn't run. The call returns an
    // error rather than the result, because the result was saved by a different function.
    assert!(
        matches!(second, Err(LockError::DifferentRequest { .. })),
        "{second:?}"
    );
}

#[tokio::test]
async fn saving_a_result_fails_if_the_call_is_not_idempotent() {
    let (_database, locks, mut client) = shop().await;
    let guard = locks.lock("order:42").acquire().await.unwrap();
    let transaction = client.transaction().await.unwrap();
    let error = postgres::save(&transaction, guard.lease(), &"receipt")
        .await
        .unwrap_err();
    assert!(
        matches!(
            error,
            LockError::InvalidOption {
                option: "idempotent",
                ..
            }
        ),
        "{error}"
    );
}

/// At the stricter isolation levels, the transaction's snapshot is taken at its first statement, so
/// the transaction doesn't see later renewals of the lease.
#[rstest]
#[case(IsolationLevel::ReadCommitted)]
#[case(IsolationLevel::RepeatableRead)]
#[case(IsolationLevel::Serializable)]
#[tokio::test]
async fn a_transaction_may_take_longer_than_the_lease(#[case] level: IsolationLevel) {
    #[distributed_lock(key = "order:<id>", ttl = SHORT_TTL, idempotent = "24h", skip(client, level), lease = lease, manager = locks)]
    async fn work(
        locks: &LockManager,
        client: &mut Client,
        id: u32,
        level: IsolationLevel,
    ) -> Result<String, LockError> {
        let transaction = client
            .build_transaction()
            .isolation_level(level)
            .start()
            .await
            .unwrap();
        postgres::hold(&transaction, &lease).await?;
        // Simulate the work.
        tokio::time::sleep(SHORT_TTL).await;
        postgres::save(&transaction, &lease, &"receipt").await?;
        transaction.commit().await.unwrap();
        Ok("receipt".to_owned())
    }
    let (_database, locks, mut client) = shop().await;
    assert_eq!(
        work(&locks, &mut client, 42, level).await.unwrap(),
        "receipt"
    );
}

/// A plain `CREATE INDEX` takes this lock. Locks and pings still work, so no outage is reported.
#[tokio::test]
async fn a_job_warns_while_it_cannot_write_its_state() {
    crate::events::capture_logs();
    let (database, _, client) = shop().await;
    let locks = LockManager::builder()
        .url(database.url())
        .build_lazy()
        .unwrap();
    let lock = "BEGIN; LOCK TABLE distlock_results IN SHARE MODE";
    let every_second = distlock::Schedule::every(Duration::from_secs(1));
    let work = |_| async { Ok::<_, LockError>(()) };
    locks.spawn_job(locks.lock("job:indexed").schedule(every_second, work));

    let has_run = async || {
        let status = locks.job_status("job:indexed").await.ok().flatten();
        status.is_some_and(|it| it.last_success.is_some())
    };
    eventually("the first run", has_run).await;
    client.batch_execute(lock).await.unwrap();

    let has_warned = async || {
        let warnings = crate::events::logs_containing(tracing::Level::WARN, "job:indexed");
        warnings.concat().contains("retrying")
    };
    eventually("the warning", has_warned).await;
}
