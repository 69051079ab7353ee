//! A connection to a server, or to a pooler before it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::{join, join3};
use tokio::sync::OnceCell;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::timeout;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Error, Row, Statement};

use super::backend_pid;
use super::errors::explain;
use super::limits::{Limits, settings};
use super::queries::{PREPARED, Query, Rows, Values};
use crate::clock::Time;
use crate::options::COMMAND_TIMEOUT;
use crate::store::StoreError;
use crate::stores::Result;
use crate::sync::Mutex;

/// The least time for which the next request waits for the answer to the one before. After that, it
/// takes another connection.
const MIN_GRACE: Duration = Duration::from_millis(300);

/// A process of the server, as an SQL row: its id, and its start in microseconds since 1970. The id
/// alone may come back, or belong to somebody else after a failover.
type BackendId = String;

/// What all connections of a store know of each other.
#[derive(Default)]
pub(super) struct Health {
    /// How many requests have timed out.
    timeouts: AtomicU64,
    /// How long the latest answer took.
    latency: Mutex<Duration>,
    /// The backends of connections that were closed without an answer, each with its host.
    abandoned: Mutex<Vec<(String, BackendId)>>,
}

impl Health {
    /// A slow server gets more time, because a new connection would take several of its answers.
    fn grace(&self) -> Duration {
        (2 * *self.latency.lock()).clamp(MIN_GRACE, COMMAND_TIMEOUT)
    }
}

/// A connection, which a task of its runtime drives.
pub(super) struct Connection {
    client: Arc<Client>,
    address: String,
    driver: AbortHandle,
    /// `None` if a pooler may stand between, which gives each transaction to another backend.
    session: Option<Session>,
    /// The `statement_timeout` that our user has on the server.
    statement_timeout: Option<Duration>,
    /// Whether there is a request without an answer.
    is_busy: AtomicBool,
    /// Whether the last query saves a result. To terminate its backend would show that result
    /// before a synchronous standby has it.
    is_saving: AtomicBool,
    health: Arc<Health>,
    /// The count of timeouts at the last answer or ping over this connection.
    survived: AtomicU64,
    /// Ends with whether the ping was answered.
    ping: Mutex<Option<JoinHandle<bool>>>,
}

struct Session {
    backend: Option<BackendId>,
    prepared: [OnceCell<Statement>; PREPARED],
    /// Those that were set last.
    limits: Mutex<Option<Limits>>,
}

impl Connection {
    /// Makes sure that the server can keep locks.
    pub(super) async fn open(
        client: Client,
        driver: AbortHandle,
        address: &str,
        health: Arc<Health>,
    ) -> Result<Connection> {
        let mut connection = Connection {
            client: Arc::new(client),
            address: address.to_owned(),
            driver,
            session: None,
            statement_timeout: None,
            is_busy: AtomicBool::new(false),
            is_saving: AtomicBool::new(false),
            survived: health.timeouts.load(Ordering::Relaxed).into(),
            health,
            ping: Mutex::default(),
        };
        let explained = |error| explain(error, address).nothing_done();
        let sent = Time::now();
        let row = connection
            .client
            .query_typed_one(include_str!("sql/look.sql"), &[])
            .await
            .map_err(explained)?;
        *connection.health.latency.lock() = sent.age();
        let pid = row.get(0);
        let is_direct = backend_pid::at_login(&connection.client) == Some(pid);
        check(&row, address, is_direct)?;
        connection.statement_timeout = Duration::try_from_secs_f64(row.get(4))
            .ok()
            .filter(|time| !time.is_zero());
        if is_direct {
            let settings = format!(
                "SET default_transaction_isolation = 'read committed'; {}",
                settings("SESSION")
            );
            join(
                connection.client.batch_execute(&settings),
                connection.terminate_abandoned(),
            )
            .await
            .0
            .map_err(explained)?;
            let backend = row
                .get::<_, Option<i64>>(5)
                .map(|start| format!("({pid}, {start})"));
            connection.session = Some(Session {
                backend,
                prepared: Default::default(),
                limits: Mutex::default(),
            });
        }
        Ok(connection)
    }

    /// Ends the backends of our connections that were closed without an answer. No timeout ends a
    /// commit that waits for a standby.
    async fn terminate_abandoned(&self) {
        let is_here = |(address, _): &mut (String, BackendId)| *address == self.address;
        let backends: Vec<_> = self
            .health
            .abandoned
            .lock()
            .extract_if(.., is_here)
            .map(|(_, backend)| backend)
            .collect();
        if !backends.is_empty() {
            let sql = format!(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                 WHERE (pid, (date_part('epoch', backend_start) * 1e6)::bigint) IN ({})",
                backends.join(",")
            );
            // Our user may have changed since, or may lack this right.
            let _ = self.client.batch_execute(&sql).await;
        }
    }

    /// Whether this is a connection to the server itself, and to no pooler.
    pub(super) fn is_direct(&self) -> bool {
        self.session.is_some()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Starts a ping if another connection has timed out since this one's last answer.
    pub(super) fn ping_if_suspect(&self) {
        let timeouts = self.health.timeouts.load(Ordering::Relaxed);
        if self.survived.swap(timeouts, Ordering::Relaxed) != timeouts {
            let client = self.client.clone();
            let time = self.health.grace();
            let ping =
                async move { matches!(timeout(time, client.batch_execute("")).await, Ok(Ok(()))) };
            *self.ping.lock() = Some(tokio::spawn(ping));
        }
    }

    /// Waits for the answer to a request that nobody waits for any more. Returns whether the
    /// connection can be used again.
    pub(super) async fn is_reusable(&self) -> bool {
        let ping = self.ping.lock().take();
        if let Some(ping) = ping
            && !ping.await.unwrap_or(false)
        {
            return false;
        }
        // The server carries out the requests of a connection in their order.
        let has_answered = !self.is_busy.load(Ordering::Relaxed)
            || self.run("", self.health.grace()).await.is_ok();
        has_answered && !self.client.is_closed()
    }

    /// Sends a query as a transaction of its own, and waits for the answer. The commands that set
    /// its limits are pipelined with it.
    pub(super) async fn ask(&self, query: &Query, values: Values<'_>, limits: Limits) -> Rows {
        self.is_saving.store(query.saves_results, Ordering::Relaxed);
        let rows = async {
            let Some(session) = &self.session else {
                let set = limits.commands("LOCAL", self.statement_timeout);
                let begin = format!("BEGIN; {set}; {}", settings("LOCAL"));
                let commit = self.client.batch_execute("COMMIT");
                let (started, rows, committed) = join3(
                    self.client.batch_execute(&begin),
                    self.send(query, values),
                    commit,
                )
                .await;
                return started.and(rows).and_then(|rows| committed.map(|()| rows));
            };
            if session.limits.lock().replace(limits) == Some(limits) {
                return self.send(query, values).await;
            }
            let set = limits.commands("SESSION", self.statement_timeout);
            let (is_set, rows) =
                join(self.client.batch_execute(&set), self.send(query, values)).await;
            if is_set.is_err() {
                *session.limits.lock() = None;
            }
            rows
        };
        self.timed(rows, limits.time).await
    }

    /// Sends a query in a transaction that has its own limits.
    pub(super) async fn ask_in_transaction(
        &self,
        query: &Query,
        values: Values<'_>,
        time: Duration,
    ) -> Rows {
        self.timed(self.send(query, values), time).await
    }

    async fn send(&self, query: &Query, values: Values<'_>) -> Result<Vec<Row>, Error> {
        let Some(statement) = self
            .session
            .as_ref()
            .and_then(|session| session.prepared.get(query.index?))
        else {
            let typed: Vec<_> = values
                .iter()
                .copied()
                .zip(query.types.iter().cloned())
                .collect();
            return self.client.query_typed(&query.text, &typed).await;
        };
        let prepare = || self.client.prepare_typed(&query.text, query.types);
        self.client
            .query(statement.get_or_try_init(prepare).await?, values)
            .await
    }

    /// Runs SQL without parameters.
    pub(super) async fn run(&self, sql: &str, time: Duration) -> Result<()> {
        self.timed(self.client.batch_execute(sql), time).await
    }

    async fn timed<T>(
        &self,
        request: impl Future<Output = Result<T, Error>>,
        time: Duration,
    ) -> Result<T> {
        self.is_busy.store(true, Ordering::Relaxed);
        let late = |_| {
            self.health.timeouts.fetch_add(1, Ordering::Relaxed);
            StoreError::unanswered(format!("{} did not answer within {time:?}", self.address))
        };
        let sent = Time::now();
        let reply = timeout(time, request).await.map_err(late)?;
        *self.health.latency.lock() = sent.age();
        self.survived.store(
            self.health.timeouts.load(Ordering::Relaxed),
            Ordering::Relaxed,
        );
        self.is_busy.store(false, Ordering::Relaxed);
        reply.map_err(|error| self.close_after(error))
    }

    /// Explains an error. It may be about this connection, or have left a transaction open, so a
    /// new one is the safe choice.
    fn close_after(&self, error: Error) -> StoreError {
        // These are about one statement. A full server might not give the connection back.
        if !matches!(
            error.code(),
            Some(
                &(SqlState::QUERY_CANCELED
                    | SqlState::LOCK_NOT_AVAILABLE
                    | SqlState::UNDEFINED_TABLE)
            )
        ) {
            self.driver.abort();
            self.is_busy.store(true, Ordering::Relaxed);
        }
        explain(error, &self.address)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.driver.abort();
        let is_abandoned = *self.is_busy.get_mut() && !*self.is_saving.get_mut();
        if is_abandoned
            && let Some(session) = &mut self.session
            && let Some(backend) = session.backend.take()
        {
            self.health
                .abandoned
                .lock()
                .push((self.address.clone(), backend));
        }
    }
}

/// Judges the answer to `look.sql`.
fn check(row: &Row, address: &str, is_direct: bool) -> Result<()> {
    if row.get(1) {
        return Err(StoreError::transient(format!(
            "{address} is a standby or read-only, so it takes no writes"
        )));
    }
    if row.get::<_, &str>(3) != "UTF8" {
        return Err(StoreError::permanent(format!(
            "the database at {address} doesn't have the encoding UTF8"
        )));
    }
    match row.get::<_, &str>(2) {
        isolation if is_direct || isolation == "read committed" => Ok(()),
        isolation => Err(StoreError::permanent(format!(
            "{address} has the `default_transaction_isolation` {isolation}, and distlock needs \
             `read committed`; set it for our user by `ALTER ROLE .. SET`"
        ))),
    }
}
