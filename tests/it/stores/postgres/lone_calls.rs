//! Tests the plain SQL statements that are used for calls that aren't batched.

use harness::postgres::Database;

use super::{fencing_token, locks};

/// The test also runs behind a pooler, where distlock calls stored functions instead of using plain
/// SQL.
#[rstest::rstest]
#[tokio::test]
async fn acquisitions_commit_synchronously_and_releases_do_not(
    #[values(false, true)] is_pooled: bool,
) {
    let database = Database::create().await;
    let url = if is_pooled {
        database.pooled_url()
    } else {
        database.url()
    };
    let locks = locks(&url).await;
    let record = "CREATE TABLE commits (id serial, what text);
        CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO commits (what) VALUES (TG_OP || ' ' || current_setting('synchronous_commit'));
            RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER record AFTER INSERT OR UPDATE ON distlock_locks
            DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION record()";
    database.run(record).await;

    assert!(fencing_token(&locks).await < fencing_token(&locks).await);
    let commits = "SELECT string_agg(what, ', ' ORDER BY id) FROM commits";
    assert_eq!(
        database.query(commits).await[0][0].as_deref(),
        Some("INSERT on, UPDATE off, UPDATE on, UPDATE off")
    );
}

#[tokio::test]
async fn locking_a_new_key_does_not_use_plpgsql() {
    let database = Database::create().await;
    let locks = locks(&database.url()).await;
    let disable = "UPDATE pg_proc SET prosrc = 'BEGIN RAISE ''called''; END'
        WHERE proname IN ('distlock_acquire_free', 'distlock_release')";
    database.run(disable).await;
    fencing_token(&locks).await;
}
