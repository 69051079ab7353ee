//! The database layer, which supports `SQLite` and PostgreSQL.

mod orders;

use std::time::Duration;

use sqlx::any::AnyPoolOptions;
use sqlx::{AnyPool, Executor};

pub use orders::Order;

/// The database connection pool.
#[derive(Clone, Debug)]
pub struct Store {
    pool: AnyPool,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Sqlite,
    Postgres,
}

impl Kind {
    /// Returns how long a statement may wait for a connection or for `SQLite`'s write lock. On
    /// `SQLite`, a hundred requests may queue to write one file. On Postgres, waits are short, so a
    /// long one is reported as an outage.
    fn patience(self) -> Duration {
        Duration::from_secs(match self {
            Kind::Sqlite => 30,
            Kind::Postgres => 5,
        })
    }
}

impl Store {
    /// Connects to the database and creates any missing tables.
    ///
    /// # Errors
    ///
    /// Fails if the database can't be reached.
    pub async fn open(url: &str) -> sqlx::Result<Store> {
        sqlx::any::install_default_drivers();

        let kind = if url.starts_with("sqlite:") {
            Kind::Sqlite
        } else {
            Kind::Postgres
        };
        let url = match kind {
            // `mode=rwc` creates the file if it is missing.
            Kind::Sqlite if !url.contains('?') => format!("{url}?mode=rwc"),
            _ => url.to_owned(),
        };

        let options = AnyPoolOptions::new()
            .max_connections(8)
            .acquire_timeout(kind.patience());
        let options = options.after_connect(move |connection, _| {
            Box::pin(async move {
                if kind == Kind::Sqlite {
                    let patience = format!("PRAGMA busy_timeout = {}", kind.patience().as_millis());
                    connection.execute(sqlx::AssertSqlSafe(patience)).await?;
                }
                Ok(())
            })
        });

        let store = Store {
            pool: options.connect(&url).await?,
            kind,
        };
        store.make_tables().await?;
        Ok(store)
    }

    /// Creates the tables under a database lock, because several instances may start at once.
    async fn make_tables(&self) -> sqlx::Result<()> {
        let mut transaction = match self.kind {
            Kind::Sqlite => {
                // In WAL mode, readers don't block the writer. The mode can't be changed inside a
                // transaction.
                sqlx::raw_sql("PRAGMA journal_mode = WAL")
                    .execute(&self.pool)
                    .await?;
                self.pool.begin_with("BEGIN IMMEDIATE").await?
            }
            Kind::Postgres => {
                let mut transaction = self.pool.begin().await?;
                sqlx::raw_sql("SELECT pg_advisory_xact_lock(7203)")
                    .execute(&mut *transaction)
                    .await?;
                transaction
            }
        };

        sqlx::raw_sql(include_str!("schema.sql"))
            .execute(&mut *transaction)
            .await?;
        transaction.commit().await
    }

    /// Returns how long a statement may wait for a connection or for `SQLite`'s write lock.
    pub(crate) fn patience(&self) -> Duration {
        self.kind.patience()
    }

    /// Checks that the database responds.
    ///
    /// # Errors
    ///
    /// Returns an error if the query fails or takes more than two seconds.
    pub async fn ping(&self) -> sqlx::Result<()> {
        let ping = sqlx::query("SELECT 1").execute(&self.pool);
        tokio::time::timeout(Duration::from_secs(2), ping)
            .await
            .map_err(|_| sqlx::Error::PoolTimedOut)?
            .map(drop)
    }
}

/// Returns whether the database is unreachable or overloaded, so that a retry may succeed.
pub(crate) fn is_away(why: &sqlx::Error) -> bool {
    use sqlx::Error::{Database, Io, PoolClosed, PoolTimedOut, Tls, WorkerCrashed};
    match why {
        Io(_) | Tls(_) | PoolClosed | PoolTimedOut | WorkerCrashed => true,
        Database(why) => why.code().is_some_and(|code| says_away(&code)),
        _ => false,
    }
}

/// Returns whether an error code is transient. PostgreSQL codes have five characters, and the first
/// two are the class: 08 (connection failure), 40 (transaction rollback), 53 (insufficient
/// resources) or 57 (operator intervention). For `SQLite`, the low byte is 5 (busy) or 6 (locked).
fn says_away(code: &str) -> bool {
    match code.len() {
        5 => ["08", "40", "53", "57"]
            .iter()
            .any(|class| code.starts_with(class)),
        _ => code
            .parse::<u32>()
            .is_ok_and(|code| matches!(code & 0xff, 5 | 6)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transient_database_errors_are_distinguished_from_permanent_ones() {
        let shutdown_crash_start_connection_too_many_and_deadlock =
            ["57P01", "57P02", "57P03", "08006", "53300", "40P01"];
        let busy_busy_snapshot_and_locked = ["5", "517", "6"];
        for code in shutdown_crash_start_connection_too_many_and_deadlock
            .iter()
            .chain(&busy_busy_snapshot_and_locked)
        {
            assert!(says_away(code), "{code}");
        }
        for code in ["23505", "22021", "42P01", "1", "19", "2067"] {
            assert!(!says_away(code), "{code}");
        }
    }
}
