//! Tests what a contended turn costs the server.

use harness::eventually::{eventually, soon};
use harness::postgres::Database;
use rstest::rstest;

use super::locks;
use crate::calls::{FOREVER, acquire_and_release, hold};

async fn until_waiting(database: &Database, count: usize) {
    let waiters = "SELECT FROM distlock_callers WHERE state = 'waits'";
    eventually("the waiters", async || {
        database.query(waiters).await.len() == count
    })
    .await;
}

#[rstest]
#[tokio::test]
async fn a_release_with_waiters_does_not_wait_for_the_disk_but_the_next_grant_does(
    #[values(false, true)] is_pooled: bool,
    #[values(&["a"][..], &["a", "b"])] keys: &[&str],
) {
    let database = Database::create().await;
    let url = if is_pooled {
        database.pooled_url()
    } else {
        database.url()
    };
    let holder = hold(locks(&url).await.lock_all(keys.to_vec())).await;
    let mut waiters = Vec::new();
    for key in [keys, keys].concat() {
        let waiter = locks(&url).await.lock(key).wait(FOREVER);
        waiters.push(tokio::spawn(acquire_and_release(waiter)));
    }
    until_waiting(&database, waiters.len()).await;

    let record = "CREATE TABLE commits (what text);
        CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO commits VALUES (TG_NAME || ' ' || current_setting('synchronous_commit'));
            RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER acquire AFTER UPDATE ON distlock_locks INITIALLY DEFERRED
            FOR EACH ROW WHEN (NEW.token <> OLD.token) EXECUTE FUNCTION record();
        CREATE CONSTRAINT TRIGGER release AFTER UPDATE ON distlock_locks INITIALLY DEFERRED
            FOR EACH ROW WHEN (NEW.expires < OLD.expires) EXECUTE FUNCTION record()";
    database.run(record).await;
    holder.release().await.unwrap();
    for waiter in waiters {
        soon("a waiter's turn", waiter).await.unwrap();
    }

    let commits = database
        .query("SELECT DISTINCT what FROM commits ORDER BY what")
        .await;
    let commits: Vec<_> = commits.concat().into_iter().flatten().collect();
    assert_eq!(commits, ["acquire on", "release off"]);
}

#[tokio::test]
async fn a_turn_in_a_queue_needs_none_of_the_general_functions() {
    let database = Database::create().await;
    let mut managers = Vec::new();
    for _ in 0..4 {
        managers.push(locks(&database.url()).await);
    }
    let record = "CREATE TABLE steps (name text);
        CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS $$ DECLARE stack text; BEGIN
            GET DIAGNOSTICS stack = PG_CONTEXT;
            INSERT INTO steps SELECT TG_NAME WHERE stack NOT LIKE '%function distlock_%';
            RETURN NULL; END $$;
        CREATE TRIGGER joins AFTER INSERT ON distlock_callers
            FOR EACH ROW WHEN (NEW.state = 'waits') EXECUTE FUNCTION record();
        CREATE TRIGGER claims AFTER DELETE ON distlock_callers
            FOR EACH ROW WHEN (OLD.expires > now()) EXECUTE FUNCTION record();
        CREATE TRIGGER releases AFTER UPDATE ON distlock_locks
            FOR EACH ROW WHEN (OLD.has_callers AND NEW.expires < OLD.expires)
            EXECUTE FUNCTION record()";
    database.run(record).await;

    eventually("all three fast paths to be used", async || {
        let holder = hold(managers[0].lock("k")).await;
        let mut waiters = Vec::new();
        for locks in &managers[1..] {
            waiters.push(tokio::spawn(acquire_and_release(
                locks.lock("k").wait(FOREVER),
            )));
            until_waiting(&database, waiters.len()).await;
        }
        holder.release().await.unwrap();
        for waiter in waiters {
            waiter.await.unwrap();
        }
        database
            .query("SELECT DISTINCT name FROM steps")
            .await
            .len()
            == 3
    })
    .await;
}
