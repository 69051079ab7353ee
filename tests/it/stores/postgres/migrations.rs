//! Tests how the PostgreSQL tables are created and migrated.

use distlock::postgres;
use distlock::store::Severity;
use futures_util::future::{join_all, try_join_all};
use harness::eventually::{eventually, soon};
use harness::postgres::Database;
use rstest::rstest;

use super::late::{has_row, sweep};
use super::{client, fencing_token};
use crate::calls::acquire_and_release;
use crate::fixture::{LONG, builder};

const OLD_FUNCTION: &str = "COMMENT ON TABLE distlock_locks IS 'distlock 0';
    CREATE OR REPLACE FUNCTION distlock_fence(last bigint) RETURNS bigint LANGUAGE sql AS 'SELECT last + 16'";

#[tokio::test]
async fn the_error_for_a_missing_table_suggests_calling_migrate() {
    let database = Database::create().await;
    let locks = builder(database.url()).build().await.unwrap();
    let error = locks
        .lock("order:42")
        .acquire()
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("call `LockManager::migrate`"), "{error}");
    locks.migrate().await.unwrap();
    acquire_and_release(locks.lock("order:42")).await;
}

#[tokio::test]
async fn many_processes_may_create_the_tables_at_the_same_time() {
    let database = Database::create().await;
    let url = database.url();
    let start = async || {
        let locks = builder(&url).schema("our locks").build().await.unwrap();
        locks.migrate().await.unwrap();
        acquire_and_release(locks.lock("order:42").retry(100)).await;
    };
    join_all((0..8).map(|_| start())).await;
}

#[tokio::test]
async fn services_in_different_schemas_do_not_share_locks() {
    let database = Database::create().await;
    let mut guards = Vec::new();
    for schema in ["orders", "Say \"hi\"", "public"] {
        // Create the schema with the SQL that users run if they manage their own migrations.
        client(&database.url())
            .await
            .batch_execute(&postgres::migration(schema))
            .await
            .unwrap();
        let locks = builder(database.url())
            .schema(schema)
            .build()
            .await
            .unwrap();
        guards.push(locks.lock("order:42").acquire().await.unwrap());
        assert!(
            locks
                .lock("order:42")
                .acquire()
                .await
                .unwrap_err()
                .is_busy()
        );
    }
}

#[tokio::test]
async fn permission_errors_list_the_required_privileges() {
    let database = Database::create().await;
    super::locks(&database.url()).await;
    let role = format!("weak_{}", fastrand::u64(..));
    database.run(&format!("CREATE ROLE {role} LOGIN")).await;
    let weak = builder(database.url().replace("postgres@", &format!("{role}@")))
        .build()
        .await
        .unwrap();
    let error = weak
        .lock("order:42")
        .acquire()
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("SELECT, INSERT, UPDATE and DELETE"),
        "{error}"
    );
    database
        .run(&format!(
            "GRANT SELECT ON ALL TABLES IN SCHEMA public TO {role}"
        ))
        .await;
    assert!(
        weak.ping()
            .await
            .unwrap_err()
            .to_string()
            .contains("is missing a privilege")
    );
    // Grant enough privileges to run a call, but not to save its result.
    database
        .run(&format!(
            "GRANT ALL ON distlock_locks, distlock_callers TO {role}"
        ))
        .await;
    let error = builder(database.url().replace("postgres@", &format!("{role}@")))
        .build()
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("INSERT on distlock_results"),
        "{error}"
    );
    database
        .run(&format!(
            "GRANT SELECT, INSERT, UPDATE, DELETE ON distlock_locks, distlock_callers, distlock_results TO {role}"
        ))
        .await;
    weak.migrate().await.unwrap();
    acquire_and_release(weak.lock("order:42")).await;
}

/// Rows of released locks must not pile up, and their fencing tokens must never be reissued.
#[tokio::test]
async fn old_rows_are_removed_and_fencing_tokens_keep_increasing() {
    let database = Database::create().await;
    let locks = super::locks(&database.url()).await;
    let first = fencing_token(&locks).await;
    sweep(&database).await;
    assert!(
        has_row(&database, "order:42").await,
        "it may matter for an hour"
    );
    database
        .run("UPDATE distlock_locks SET fence = fence - 3601::bigint * 1000000")
        .await;
    sweep(&database).await;
    assert!(!has_row(&database, "order:42").await);
    assert!(fencing_token(&locks).await > first);
}

/// The migration and the cleanup run while another client is saving a result in an open
/// transaction.
#[tokio::test]
async fn migrations_and_cleanup_do_not_wait_for_open_transactions() {
    let database = Database::create().await;
    let locks = super::locks(&database.url()).await;
    let other = client(&database.url()).await;
    database
        .run("INSERT INTO distlock_results VALUES ('order:42', 'old', '-infinity')")
        .await;
    other
        .batch_execute("BEGIN; SELECT distlock_save_result('order:42', 'new', 60000)")
        .await
        .unwrap();
    // Make the schema look as if another version of distlock had created it.
    database.run(OLD_FUNCTION).await;
    soon("the migration", locks.migrate()).await.unwrap();
    sweep(&database).await;
    other.batch_execute("COMMIT").await.unwrap();
}

/// A session caches its query plans, so a sequential scan that was chosen for a small table would
/// become slow once the table grows.
#[tokio::test]
async fn queries_use_indexes_even_while_the_tables_are_small() {
    let database = Database::create().await;
    database.run(&postgres::migration("public")).await;
    database
        .run("INSERT INTO distlock_locks (key) VALUES ('order:42')")
        .await;
    database.run("VACUUM ANALYZE").await;
    // Send the requests that a lock manager would send, all in one session.
    let rounds = "DO $$ DECLARE k text; BEGIN FOR i IN 1..50 LOOP
        k := i;
        PERFORM distlock_acquire_free(k, 'token', 'owner', 60000, true);
        PERFORM distlock_acquire_or_queue(ARRAY[k], '{other}', 'owner', 0, 60000, ARRAY[k], true, 1000);
        PERFORM distlock_renew(ARRAY[k], '{token}', '{60000}', true);
        PERFORM distlock_hold(format('[[\"%s\", \"token\"]]', k));
        PERFORM distlock_release(k, 'token', NULL, NULL, false);
        PERFORM distlock_acquire_or_queue(ARRAY[k], '{other}', 'owner', 0, 60000, '{}', true, 1000);
        PERFORM distlock_renew_saving(k, 'other', 60000, 'result', 0, false);
        PERFORM distlock_release(k, 'other', NULL, NULL, true);
        PERFORM distlock_acquire_or_queue(ARRAY[k], '{reader}', 'owner', -1, 60000, '{}', false, 0);
        PERFORM distlock_release(k, 'reader', NULL, NULL, false);
        PERFORM distlock_result(k);
    END LOOP; END $$";
    client(&database.url())
        .await
        .batch_execute(rounds)
        .await
        .unwrap();
    let scans = async |kind| {
        let rows = database
            .query(&format!("SELECT sum({kind}) FROM pg_stat_user_tables"))
            .await;
        rows[0][0].as_ref().unwrap().parse::<u32>().unwrap()
    };
    // Poll the scan statistics, because a session only reports them when it ends.
    eventually("the scans to be counted", async || {
        scans("idx_scan").await >= 500
    })
    .await;
    let whole = scans("seq_scan").await;
    assert!(
        whole < 10,
        "{whole} scans of whole tables; creating them takes a few"
    );
}

/// Returns the definitions of distlock's functions, columns and indexes, plus the schema version.
async fn definitions(database: &Database) -> harness::postgres::Rows {
    let sql = "SELECT pg_get_functiondef(oid) FROM pg_proc WHERE proname LIKE 'distlock%'
        UNION ALL SELECT concat(table_name, column_name, data_type, column_default) FROM information_schema.columns WHERE table_schema = 'public'
        UNION ALL SELECT indexdef FROM pg_indexes WHERE schemaname = 'public'
        UNION ALL SELECT obj_description('distlock_locks'::regclass) ORDER BY 1";
    database.query(sql).await
}

#[tokio::test]
async fn migrate_repairs_a_damaged_schema_without_losing_held_locks() {
    let database = Database::create().await;
    database.run(&postgres::migration("public")).await;
    let (locks, intact) = (
        super::locks(&database.url()).await,
        definitions(&database).await,
    );
    for damage in [
        OLD_FUNCTION,
        "DROP TABLE distlock_results, distlock_callers",
        "DROP FUNCTION distlock_release",
        "DROP FUNCTION distlock_result; CREATE FUNCTION distlock_result(text) RETURNS int LANGUAGE sql AS 'SELECT 1'",
        "ALTER TABLE distlock_locks DROP has_callers, DROP CONSTRAINT distlock_locks_pkey",
        "ALTER TABLE distlock_results DROP expires",
    ] {
        let guard = locks.lock("k").acquire().await.unwrap();
        database.run(damage).await;
        locks.migrate().await.unwrap();
        assert_eq!(definitions(&database).await, intact, "{damage}");
        assert!(
            locks.lock("k").acquire().await.unwrap_err().is_busy(),
            "{damage}"
        );
        guard.release().await.unwrap();
    }
    database.run("DROP SCHEMA public CASCADE").await;
    assert!(
        locks
            .ping()
            .await
            .unwrap_err()
            .to_string()
            .contains("`LockManager::migrate`")
    );
    locks.migrate().await.unwrap();
    assert_eq!(definitions(&database).await, intact);
}

#[tokio::test]
async fn a_migration_makes_an_extra_required_column_nullable() {
    let database = Database::create().await;
    let locks = super::locks(&database.url()).await;
    database
        .run(r#"ALTER TABLE distlock_locks ADD "Tenant id" int NOT NULL"#)
        .await;
    locks.lock("k").acquire().await.unwrap_err();
    locks.migrate().await.unwrap();
    acquire_and_release(locks.lock("k")).await;
}

#[tokio::test]
async fn a_newer_schema_is_not_downgraded() {
    let database = Database::create().await;
    let locks = super::locks(&database.url()).await;
    database
        .run(&OLD_FUNCTION.replace("distlock 0", "distlock 999"))
        .await;
    let newer = definitions(&database).await;
    locks.migrate().await.unwrap();
    assert_eq!(definitions(&database).await, newer);
}

#[tokio::test]
async fn a_failed_migration_suggests_a_fix() {
    let database = Database::create().await;
    let role = format!("weak_{}", fastrand::u64(..));
    database
        .run(&format!(
            "CREATE ROLE {role} LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC"
        ))
        .await;
    let weak = builder(database.url().replace("postgres@", &format!("{role}@")))
        .build()
        .await
        .unwrap();
    assert!(
        weak.migrate()
            .await
            .unwrap_err()
            .to_string()
            .contains("CREATE on the schema")
    );
    database
        .run("CREATE TABLE distlock_results (key int)")
        .await;
    assert!(
        weak.migrate()
            .await
            .unwrap_err()
            .to_string()
            .contains("`distlock_results.key` has type integer")
    );
    database
        .run("ALTER TABLE distlock_results ALTER key TYPE text, ADD expires timestamptz")
        .await;
    assert!(
        weak.migrate()
            .await
            .unwrap_err()
            .to_string()
            .contains("an earlier column is missing")
    );
}

/// The functions of these schemas still work, so a user that can't replace them keeps running.
#[rstest]
#[case::schema_1(include_str!("../../../fixtures/format-1/postgres-schema.sql"))]
#[case::schema_2(include_str!("../../../fixtures/releases/c90beb6/postgres-schema.sql"))]
#[tokio::test]
async fn an_outdated_schema_works_until_its_owner_migrates_it(#[case] schema: &str) {
    let database = Database::create().await;
    let role = format!("weak_{}", fastrand::u64(..));
    let setup = format!(
        "{schema} CREATE ROLE {role} LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}"
    );
    let owner = client(&database.url()).await;
    owner.batch_execute(&setup).await.unwrap();

    let weak = super::locks(&database.url().replace("postgres@", &format!("{role}@"))).await;
    let permit = || weak.lock("k").permits(40).acquire();
    let mut held = try_join_all((0..40).map(|_| permit())).await.unwrap();
    let severities = async || {
        let findings = weak.store().diagnose(LONG).await.into_iter();
        let tables = findings.filter(|it| it.check == "tables");
        tables.map(|it| it.severity).collect::<Vec<_>>()
    };
    assert_eq!(severities().await, [Severity::Warning; 2]);

    super::locks(&database.url()).await;
    eventually("the index", async || severities().await == [Severity::Ok]).await;
    assert!(permit().await.unwrap_err().is_busy());
    held.pop().unwrap().release().await.unwrap();
    let _last = permit().await.unwrap();

    // Earlier releases may call this function.
    let function = "SELECT FROM pg_proc WHERE proname = 'distlock_clean'";
    let functions = database.query(function).await;
    assert_eq!(
        functions.len(),
        usize::from(schema.contains("distlock_clean"))
    );
}
