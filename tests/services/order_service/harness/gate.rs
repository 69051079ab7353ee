//! A gate in the database that blocks payments just before they are saved as paid.

use sqlx::{AnyPool, AssertSqlSafe, any::AnyPoolOptions};

use super::eventually;

/// The gate uses a statement-level trigger, which fires before any row is locked. A payment that
/// waits at the gate therefore doesn't block other requests for the same order.
const TRIGGER: &str = "
    CREATE FUNCTION wait_at_the_gate() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END $$;
    CREATE TRIGGER gate BEFORE UPDATE OF charge ON orders FOR EACH STATEMENT EXECUTE FUNCTION wait_at_the_gate();
    SELECT pg_advisory_lock(1);";

const WAITING: &str = "
    FROM pg_locks JOIN pg_database ON pg_database.oid = pg_locks.database
    WHERE locktype = 'advisory' AND NOT granted AND datname = current_database()";

/// A gate that stays closed until `open` is called. Requires Postgres.
pub(crate) struct Gate(AnyPool);

impl Gate {
    pub(crate) async fn close(database: &str) -> Gate {
        sqlx::any::install_default_drivers();
        // Use a single connection, because that connection holds the advisory lock.
        let connection = AnyPoolOptions::new()
            .max_connections(1)
            .connect(database)
            .await
            .unwrap();
        sqlx::raw_sql(TRIGGER).execute(&connection).await.unwrap();
        Gate(connection)
    }

    pub(crate) async fn is_waited_at(&self) {
        eventually("a payment stands at the gate", async || {
            let waiting: i64 =
                sqlx::query_scalar(AssertSqlSafe(format!("SELECT COUNT(*) {WAITING}")))
                    .fetch_one(&self.0)
                    .await
                    .unwrap();
            (waiting == 1).then_some(())
        })
        .await;
    }

    /// Terminates the database connections that are blocked at the gate, as Postgres does when it
    /// shuts down.
    pub(crate) async fn cut_off(&self) {
        sqlx::raw_sql(AssertSqlSafe(format!(
            "SELECT pg_terminate_backend(pid) {WAITING}"
        )))
        .execute(&self.0)
        .await
        .unwrap();
    }

    pub(crate) async fn open(&self) {
        sqlx::raw_sql("SELECT pg_advisory_unlock(1)")
            .execute(&self.0)
            .await
            .unwrap();
    }
}
