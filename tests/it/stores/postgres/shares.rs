//! Tests the fast path that acquires a read lock or a permit when the request isn't batched.

use std::time::Duration;

use distlock::Mode;
use harness::postgres::Database;

use super::{client, locks};
use crate::calls::hold;
use crate::fixture::LONG;

/// Our request reads the current holders, and then blocks on the lock's row. Meanwhile, another
/// transaction takes the last permit.
#[tokio::test]
async fn a_request_fails_if_a_concurrent_transaction_takes_the_last_permit() {
    let database = Database::create().await;
    let (locks, operator) = (locks(&database.url()).await, client(&database.url()).await);
    let permit = || locks.lock("k").permits(2).ttl(10 * LONG);
    let _first = hold(permit()).await;
    let grant =
        "BEGIN; SELECT distlock_acquire_or_queue('{k}', '{t}', 'other', 2, 600000, '{}', false, 0)";
    operator.batch_execute(grant).await.unwrap();
    let commit = async {
        // Give the request time to block. On a slow machine, it may arrive after the commit, in
        // which case the test passes without exercising the race.
        tokio::time::sleep(Duration::from_millis(50)).await;
        operator.batch_execute("COMMIT").await.unwrap();
    };
    let (third, ()) = tokio::join!(permit().acquire(), commit);
    third.unwrap_err();
}

#[tokio::test]
async fn acquiring_a_shared_lock_commits_synchronously_but_releasing_it_does_not() {
    let database = Database::create().await;
    let locks = locks(&database.url()).await;
    database
        .run(
            "CREATE TABLE commits (change text); \
             CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
                 INSERT INTO commits SELECT TG_OP || ' ' || current_setting('synchronous_commit') \
                     WHERE coalesce(NEW.key, OLD.key) <> ''; \
                 RETURN NULL; END $$; \
             CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT OR DELETE ON distlock_callers \
                 DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note()",
        )
        .await;
    // Acquire the lock twice, to cover both a new key and a key whose row already exists.
    for _ in 0..2 {
        let reader = hold(locks.lock("k").mode(Mode::Read).ttl(10 * LONG)).await;
        reader.release().await.unwrap();
    }
    let commits = database
        .query("SELECT DISTINCT change FROM commits ORDER BY change")
        .await;
    assert_eq!(
        commits,
        ["DELETE off", "INSERT on"].map(|change| [Some(change.to_owned())])
    );
}
