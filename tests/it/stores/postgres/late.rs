//! Tests requests that stall in the server, arrive late or lose their reply.

use std::sync::OnceLock;
use std::time::Duration;

use distlock::__private::lock_token;
use distlock::store::{Lock, Renewed, Save, Store};
use distlock::{LockError, LockManager, postgres};
use harness::eventually::{eventually, soon};
use harness::postgres::Database;
use harness::proxy::{Trip, Way};
use rstest::rstest;

use super::locks;
use crate::calls::{Body, FOREVER, acquire_and_release, hold};
use crate::fixture::{LONG, base_builder, builder};

/// Text that only the statement that revokes a lock contains.
const REVOKE: &str = "left(token, -8)";

/// Adds an old row, and sweeps until that row is gone.
pub(super) async fn sweep(database: &Database) {
    database
        .run("INSERT INTO distlock_locks (key) VALUES ('old')")
        .await;

    eventually("the cleaning", async || {
        let due = "UPDATE distlock_callers SET expires = '-infinity' WHERE key = ''";
        database.run(due).await;
        let sweeper = builder(database.url()).build().await.unwrap();
        sweeper.shutdown(LONG).await;
        !has_row(database, "old").await
    })
    .await;
}

pub(super) async fn has_row(database: &Database, key: &str) -> bool {
    let row = format!("SELECT FROM distlock_locks WHERE key = '{key}'");
    !database.query(&row).await.is_empty()
}

/// The duplicate finds no result, and stalls before its `INSERT`. Meanwhile, a call that has held
/// the key for over an hour saves its result, and old rows are deleted.
#[tokio::test]
async fn a_stalled_duplicate_finds_the_result_after_a_cleanup() {
    let database = Database::create().await;
    let (locks, other) = (locks(&database.url()).await, locks(&database.url()).await);
    let body = Body::default();
    let pay = |locks: &LockManager, receipt: u32| {
        let work = body.clone().future(Ok::<_, LockError>(receipt));
        tokio::spawn(
            locks
                .lock("k")
                .retry(3)
                .idempotent(FOREVER)
                .name("work")
                .run(work),
        )
    };

    let first = pay(&locks, 1);
    body.until_running().await;
    let stall = "UPDATE distlock_locks SET fence = fence - 7200::bigint * 1000000;
        CREATE TABLE resumed ();
        CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            WHILE NOT EXISTS (TABLE resumed) LOOP PERFORM pg_sleep(0.05); END LOOP;
            RETURN NEW; END $$;
        CREATE TRIGGER stall BEFORE INSERT ON distlock_locks
            FOR EACH ROW WHEN (NEW.token <> '') EXECUTE FUNCTION stall()";
    database.run(stall).await;

    let duplicate = pay(&other, 2);
    let stalled = "SELECT FROM pg_stat_activity
        WHERE datname = current_database() AND wait_event = 'PgSleep'";
    eventually("the stall", async || {
        !database.query(stalled).await.is_empty()
    })
    .await;

    body.finish();
    assert_eq!(first.await.unwrap().unwrap(), 1);
    sweep(&database).await;
    database.run("INSERT INTO resumed DEFAULT VALUES").await;
    assert_eq!(duplicate.await.unwrap().unwrap(), 1, "the work ran again");

    // The row is no longer needed once the result has expired.
    let expire = "UPDATE distlock_results SET expires = '-infinity';
        UPDATE distlock_locks SET fence = 0";
    database.run(expire).await;
    sweep(&database).await;
    assert!(!has_row(&database, "k").await);
}

#[tokio::test]
async fn a_cleanup_keeps_a_row_whose_result_is_newer_than_its_snapshot() {
    let database = Database::create().await;
    database.run(&postgres::migration("public")).await;

    // A statement's snapshot doesn't include what its own trigger writes.
    let save = "INSERT INTO distlock_locks (key) VALUES ('k');
        CREATE FUNCTION save() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            PERFORM distlock_save_result('k', 'done', 600000); RETURN NULL; END $$;
        CREATE TRIGGER save BEFORE DELETE ON distlock_locks EXECUTE FUNCTION save()";
    database.run(save).await;

    sweep(&database).await;
    assert!(has_row(&database, "k").await);
}

/// Two calls for one key share a batch. The first one's lease ends while the statement runs, so
/// both are granted the lock.
#[tokio::test]
async fn a_batch_does_not_confirm_the_mark_of_another_call() {
    let database = Database::create().await;
    let brief = locks(&database.url()).await;
    let lasting = base_builder().store(brief.store()).owner("lasting");
    let lasting = lasting.build().await.unwrap();

    // A mark is sent with its lock only after an earlier call has checked the server.
    let earlier = brief
        .lock("earlier")
        .idempotent(FOREVER)
        .name("work")
        .at_most_once();
    earlier.run(async { Ok::<_, LockError>(()) }).await.unwrap();

    let slow = "CREATE TABLE granted_twice (key text);
        CREATE FUNCTION watch() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF TG_OP = 'INSERT' THEN PERFORM pg_sleep(0.15);
            ELSIF OLD.xmin = NEW.xmin THEN INSERT INTO granted_twice VALUES (NEW.key); END IF;
            RETURN NEW; END $$;
        CREATE TRIGGER slow BEFORE INSERT ON distlock_locks
            FOR EACH ROW WHEN (NEW.token <> '') EXECUTE FUNCTION watch();
        CREATE TRIGGER twice AFTER UPDATE ON distlock_locks
            FOR EACH ROW WHEN (NEW.token <> OLD.token) EXECUTE FUNCTION watch()";
    database.run(slow).await;

    eventually("a batch that grants one key twice", async || {
        let key = fastrand::u64(..).to_string();
        let request = |locks: &LockManager, key: &str, ttl| {
            locks.lock(key).ttl(ttl).idempotent(FOREVER).name("work")
        };
        let nothing = async || Ok::<_, LockError>(());
        let checks_mark = async {
            let mark = format!(
                "SELECT FROM distlock_results
                WHERE key = '{key}%distlock.mark' AND result LIKE '%lasting%'"
            );
            let marks = database.query(&mark).await;
            assert_eq!(marks.len(), 1, "the function runs without its mark");
            Ok::<_, LockError>(())
        };

        // The first request is never batched. The others may fail, as long as no function runs
        // without its mark.
        let alone = request(&brief, &format!("{key}:alone"), FOREVER).at_most_once();
        let first = request(&brief, &key, Duration::from_millis(100));
        let second = request(&lasting, &key, FOREVER).at_most_once();
        let _ = tokio::join!(
            biased;
            Box::pin(alone.run(nothing())),
            Box::pin(first.at_most_once().run(nothing())),
            Box::pin(second.run(checks_mark)),
        );
        !database.query("TABLE granted_twice").await.is_empty()
    })
    .await;
}

/// A late copy of a release finds its own result, and whichever mark the key has by then.
#[tokio::test]
async fn a_release_does_not_delete_the_mark_of_another_attempt() {
    let database = Database::create().await;
    let locks = locks(&database.url()).await;

    let replaces_mark = async {
        let replace = "UPDATE distlock_results
            SET result = replace(result, '\"token\":\"', '\"token\":\"other-')";
        database.run(replace).await;
        Ok::<_, LockError>(())
    };
    let request = locks
        .lock("k")
        .idempotent(FOREVER)
        .name("work")
        .at_most_once();
    request.run(replaces_mark).await.unwrap();
    locks.shutdown(LONG).await;

    let mark = "SELECT FROM distlock_results WHERE result LIKE '%other-%'";
    assert_eq!(database.query(mark).await.len(), 1);
}

/// Nested calls and hand-overs save different results under one token.
#[tokio::test]
async fn a_late_save_does_not_overwrite_a_newer_result_with_the_same_token() {
    let database = Database::create().await;
    let store = locks(&database.url()).await.store();
    let mut lock = Lock::new("k", "token", FOREVER);
    lock.timeout = LONG;
    let saving = |result, late| {
        let (mut saving, keep) = (lock, FOREVER);
        saving.save = Some(Save { result, keep, late });
        saving
    };

    store.acquire(&[lock]).await.unwrap();
    let newer = saving("newer", true);
    assert_eq!(renew(&*store, newer).await, Renewed::Extended);

    assert_eq!(renew(&*store, saving("older", true)).await, Renewed::Lost);
    store.release(&[saving("older", false)], &|_, _| ()).await;
    assert_eq!(renew(&*store, saving("older", true)).await, Renewed::Lost);
    assert_eq!(store.result(lock).await.unwrap().unwrap(), "newer");

    // Neither a renewal nor a transfer brings back the released lock.
    assert_eq!(renew(&*store, lock).await, Renewed::Lost);
    assert!(!store.transfer("ticket", lock).await.unwrap());
    assert_eq!(store.status(lock).await.unwrap().holders, []);
}

async fn renew(store: &dyn Store, lock: Lock<'_>) -> Renewed {
    let renewed = OnceLock::new();
    store
        .renew(&[lock], &|_, answer| renewed.set(answer).unwrap())
        .await;
    renewed.into_inner().unwrap().unwrap()
}

#[rstest]
#[case::by_key(false)]
#[case::by_token(true)]
#[tokio::test]
async fn revoking_frees_a_suspended_lock_even_if_the_reply_is_lost(#[case] by_token: bool) {
    let database = Database::create().await;
    let proxy = database.proxy().await;
    let (locks, operator) = (locks(&database.url()).await, locks(&proxy.url()).await);
    let guard = hold(locks.lock("k")).await;
    let _ticket = guard.suspend(FOREVER).await.unwrap();

    // Hold the reply back until the change has committed, so that the retry finds nothing to do.
    proxy.arm(REVOKE, 0, Trip::Hold(Way::Replies));
    let loses_reply = async {
        proxy.tripped(1).await;
        let revoked = "SELECT FROM distlock_locks WHERE token LIKE '%.revoked'";
        eventually("the revocation", async || {
            !database.query(revoked).await.is_empty()
        })
        .await;
        proxy.reset();
        proxy.pass();
    };
    let revokes = async {
        if by_token {
            let holder = locks.status("k").await?.holders.remove(0);
            operator.revoke_token("k", &holder.token.unwrap()).await
        } else {
            operator.revoke("k").await
        }
    };
    let (revoked, ()) = tokio::join!(Box::pin(revokes), loses_reply);

    assert_eq!(revoked.unwrap().len(), 1);
    acquire_and_release(locks.lock("k")).await;
}

#[tokio::test]
async fn a_lock_that_is_resumed_during_a_revocation_is_revoked() {
    let database = Database::create().await;
    let proxy = database.proxy().await;
    let (locks, operator) = (locks(&database.url()).await, locks(&proxy.url()).await);
    let guard = hold(locks.lock("k")).await;
    let ticket = guard.suspend(FOREVER).await.unwrap();

    proxy.arm(REVOKE, 0, Trip::Hold(Way::Requests));
    let revocation = async { operator.revoke("k").await.unwrap() };
    let resumes = async {
        proxy.tripped(1).await;
        let guard = hold(locks.lock("k").resume(&ticket)).await;
        proxy.pass();
        guard
    };
    let both = Box::pin(async { tokio::join!(revocation, resumes) });
    let (revoked, guard) = soon("the revocation", both).await;

    let tokens: Vec<_> = revoked.iter().map(|it| it.token.as_deref()).collect();
    assert_eq!(tokens, [Some(lock_token(guard.lease()))]);
    assert!(locks.status("k").await.unwrap().holders[0].is_revoked);
}
