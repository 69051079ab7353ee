//! Reads and changes a server's data directly, without distlock.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::error::Elapsed;
use tokio::time::timeout;
use tokio_postgres::{Client, Config, Error, NoTls, SimpleQueryMessage};

use super::Postgres;
use crate::runtime::on_runtime;

/// The values of each row, as text.
pub type Rows = Vec<Vec<Option<String>>>;

/// The timeout for a query. It is long, because the server may share two cores with a dozen tests.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);

impl Postgres {
    /// Runs a statement in the `postgres` database, and returns its rows.
    pub async fn query(&self, sql: &str) -> Rows {
        let answer = query(self.socket("postgres"), sql, QUERY_TIMEOUT).await;
        answer.unwrap_or_else(|why| panic!("`{sql}` fails: {why}"))
    }

    /// Runs statements in the `postgres` database.
    pub async fn run(&self, sql: &str) {
        self.query(sql).await;
    }

    /// Connects to the `postgres` database.
    pub async fn session(&self) -> Session {
        Session::start(self.socket("postgres")).await
    }

    /// Returns whether the server answers within a second.
    pub async fn answers(&self) -> bool {
        query(self.socket("postgres"), "SELECT 1", Duration::from_secs(1))
            .await
            .is_ok()
    }

    /// Returns the settings for connecting through the Unix socket, which requires no password or
    /// certificate.
    pub(super) fn socket(&self, database: &str) -> Config {
        let mut config = Config::new();
        config
            .host_path(self.folder.path())
            .port(self.port)
            .user("postgres")
            .dbname(database);
        config
    }
}

/// Runs statements against any URL, and returns the rows or the error message.
pub async fn query_at(url: &str, sql: &str) -> Result<Rows, String> {
    query(url.parse().unwrap(), sql, QUERY_TIMEOUT).await
}

/// Runs statements on a new connection, so that faults injected earlier can't affect them.
pub(super) async fn query(config: Config, sql: &str, patience: Duration) -> Result<Rows, String> {
    let sql = sql.to_owned();
    let answer = async move { connect(config).await?.simple_query(&sql).await };
    rows(on_runtime(timeout(patience, answer)).await, patience)
}

/// A connection that stays open between queries. This saves time, because connecting takes longer
/// than running most statements.
pub struct Session(Arc<Client>);

impl Session {
    pub(super) async fn start(config: Config) -> Session {
        Session(Arc::new(on_runtime(connect(config)).await.unwrap()))
    }

    pub async fn query(&self, sql: &str) -> Rows {
        let (client, text) = (self.0.clone(), sql.to_owned());
        let answer = on_runtime(timeout(QUERY_TIMEOUT, async move {
            client.simple_query(&text).await
        }))
        .await;
        rows(answer, QUERY_TIMEOUT).unwrap_or_else(|why| panic!("`{sql}` fails: {why}"))
    }
}

async fn connect(config: Config) -> Result<Client, Error> {
    let (client, connection) = config.connect(NoTls).await?;
    // Drive the connection in a background task, which exits when the client is dropped.
    tokio::spawn(connection);
    Ok(client)
}

fn rows(
    answer: Result<Result<Vec<SimpleQueryMessage>, Error>, Elapsed>,
    patience: Duration,
) -> Result<Rows, String> {
    match answer {
        Ok(Ok(messages)) => Ok(messages.iter().filter_map(values).collect()),
        Ok(Err(error)) => Err(text(&error)),
        Err(_) => Err(format!("no answer after {patience:?}")),
    }
}

fn values(message: &SimpleQueryMessage) -> Option<Vec<Option<String>>> {
    let SimpleQueryMessage::Row(row) = message else {
        return None;
    };
    Some(
        (0..row.len())
            .map(|column| row.get(column).map(str::to_owned))
            .collect(),
    )
}

/// Formats an error, using the server's message if there is one.
fn text(error: &Error) -> String {
    error
        .as_db_error()
        .map_or_else(|| format!("{error:?}"), ToString::to_string)
}
