//! Waits for enough replicas to acknowledge a lock or a saved result (`replica_acks`).
//!
//! `WAIT` blocks its connection until the replicas acknowledge or it times out, so it runs on a
//! second connection. On the shared connection, a failing replica would stall every caller.
//!
//! # Steps
//!
//! 1. The caller opens the second connection, and then acquires the lock over the shared one.
//! 2. The caller joins the second connection's `AckBatch`, with a renewal for each of its locks.
//! 3. One member at a time acts as the leader. It pipelines all members' renewals, followed by one
//!    `WAIT`.
//! 4. If enough replicas acknowledge, each member whose renewals succeeded is confirmed. A member
//!    whose renewal failed receives that error. If too few replicas acknowledge, only the leader
//!    fails, and the next leader retries for the others within its own timeout.
//!
//! # Why this is correct
//!
//! `WAIT` covers only the writes made on its own connection, which in this case are the renewals.
//! Replication preserves the order of writes, so a replica that has received a renewal has also
//! received the earlier acquisition. The renewal also proves that this server still has the lock.
//!
//! This logic can't be a wrapper around another `Store`, because `WAIT` must go to the node that
//! granted the lock. Only the code that follows a cluster's redirects knows which node that is.

use std::sync::Arc;
use std::time::Duration;

use redis::{RedisError, Value};

use crate::base::clock::Time;
use crate::builtin::Result;
use crate::builtin::redis::protocol::command::Command;
use crate::builtin::redis::protocol::scripts::{Script, millis};
use crate::builtin::redis::transport::ack_batch::Renewal;
use crate::builtin::redis::transport::connection::{Connection, left, timeout_of};
use crate::builtin::redis::transport::pool::Pool;
use crate::builtin::redis::transport::sentinel::Primary;
use crate::store::{Cause, Lock, StoreError};

/// The maximum time that a renewal waits for replicas. It is short because `WAIT` blocks the
/// connection, which delays other renewals and pings.
const MAX_RENEWAL_WAIT: Duration = Duration::from_secs(1);

/// The number of replicas that must acknowledge a lock, and the connections for `WAIT`.
pub(crate) struct Replicas {
    pub(crate) count: u32,
    pub(crate) pool: Arc<Pool>,
}

/// A function that chooses which script to run for a lock before `WAIT`. The script performs the
/// write that the replicas must acknowledge.
type Write = fn(&Lock<'_>) -> &'static Script;

/// The connection for `WAIT`, which is opened before the write that it confirms.
pub(crate) struct AckRoute {
    connection: Arc<Connection>,
    /// When the timeout started. The write and its confirmation share one timeout.
    pub(crate) sent: Time,
}

impl Replicas {
    /// Opens the connection for `WAIT`, and starts the timeout.
    pub(crate) async fn connect(&self, timeout: Duration) -> Result<AckRoute> {
        let connection = self.pool.get(timeout).await?;
        Ok(AckRoute {
            connection,
            sent: Time::now(),
        })
    }

    /// Runs `write` for each lock, and returns once enough replicas have acknowledged it. Retries
    /// once if the connection was closed.
    pub(crate) async fn confirm(
        &self,
        write: Write,
        route: &AckRoute,
        locks: &[Lock<'_>],
    ) -> Result<()> {
        let left = || left(timeout_of(locks), route.sent);
        match self
            .join_batch(write, &route.connection, locks, left())
            .await
        {
            // The server may have closed an idle connection.
            Err(interrupted) if interrupted.is_interrupted() => {
                let connection = self.pool.get(left()).await?;
                self.join_batch(write, &connection, locks, left()).await
            }
            reply => reply,
        }
    }

    /// Fails if a Sentinel primary appears to be isolated. The renewals just sent over `connection`
    /// can't be trusted in that case, because a new primary may be granting the same locks.
    ///
    /// Replicas are checked only while most sentinels are silent, so a dead replica alone never
    /// causes a lost lock. `WAIT` runs on the renewals' own connection, because opening a new
    /// connection would need a sentinel.
    pub(crate) async fn check_isolation(
        &self,
        connection: &Connection,
        timeout: Duration,
    ) -> Result<()> {
        let primary = connection.endpoint.primary.as_ref();
        let has_majority = || primary.is_none_or(Primary::has_majority);
        if has_majority() {
            return Ok(());
        }

        let wait = Command::new("WAIT")
            .number(u64::from(self.count))
            .number(millis(MAX_RENEWAL_WAIT.min(timeout / 4)));
        let confirmed = connection.number(&connection.request(&wait, timeout).await?)?;

        // Before failing, check again whether a majority of the sentinels reports this primary. The
        // background poll of the sentinels may simply have been late, and finished during the
        // `WAIT`.
        if confirmed >= i64::from(self.count) || has_majority() {
            return Ok(());
        }
        Err(StoreError::transient(format!(
            "{} may be isolated by a network partition: a majority of the sentinels can't be \
             reached, and only {confirmed} of {} replicas confirmed the renewal",
            connection.address(),
            self.count
        )))
    }

    /// Joins the batch of callers that share a `WAIT` on this connection. Then sends the batch,
    /// unless another caller has already sent it and stored our result.
    async fn join_batch(
        &self,
        write: Write,
        connection: &Connection,
        locks: &[Lock<'_>],
        timeout: Duration,
    ) -> Result<()> {
        let begin = Time::now();

        // Send the script's text rather than its hash. If the renewal failed with `NOSCRIPT`,
        // `WAIT` would have no write to wait for.
        let renewals = locks.iter().map(|lock| {
            let script = write(lock);
            (
                script,
                script.command(script.source.by_text(), lock, connection.identity()),
            )
        });
        let member = connection.acks.join(renewals.collect());

        let (wait, limit) = split_timeout(timeout);
        let Ok(_leader) = tokio::time::timeout(limit, connection.acks.leader.lock()).await else {
            return Err(self.timed_out(connection, wait));
        };

        // An earlier leader may have sent our renewals while we waited for the mutex.
        if let Some(reply) = member.take_result() {
            return reply;
        }

        let sent = self.send_batch(connection, left(timeout, begin)).await;
        member.take_result().unwrap_or(sent)
    }

    /// Sends the renewals of every caller in the batch, followed by one `WAIT`, and stores the
    /// callers' results (step 4 in the module docs). Fails if too few replicas acknowledge the
    /// renewals.
    async fn send_batch(&self, connection: &Connection, timeout: Duration) -> Result<()> {
        let (wait_time, timeout) = split_timeout(timeout);
        let members = connection.acks.members();
        let renewals = members
            .iter()
            .flat_map(|member| &member.renewals)
            .map(|(_, renewal)| renewal.clone());
        let wait = Command::new("WAIT")
            .number(u64::from(self.count))
            .number(millis(wait_time));
        let commands: Vec<_> = renewals.chain([wait]).collect();

        let mut replies = match connection.send_all(&commands, timeout).await {
            Ok(replies) => replies,
            Err(error) if error.is_timeout() => return Err(self.timed_out(connection, wait_time)),
            Err(error) => return Err(connection.explain(error)),
        };

        let enough = match replies.pop().unwrap_or(Ok(Value::Nil)) {
            Ok(Value::Int(count)) if count >= i64::from(self.count) => Ok(()),
            Ok(Value::Int(count)) => Err(StoreError::transient(format!(
                "only {count} of {} replicas of {} confirmed the lock within {}ms, which is fewer \
                 than `replica_acks` requires",
                self.count,
                connection.address(),
                wait_time.as_millis()
            ))
            .because(Cause::Unreplicated)),
            Ok(other) => Err(connection.unexpected(&other)),
            Err(error) => Err(connection.explain(error)),
        };

        let mut replies = replies.into_iter();
        for member in members {
            match are_held(connection, &member.renewals, replies.by_ref()) {
                // The renewals succeeded, but too few replicas acknowledged them. Don't fail this
                // caller yet, because it may have time left for another `WAIT`.
                Ok(()) if enough.is_err() => {}
                reply => member.complete(reply),
            }
        }

        enough
    }

    /// Returns the error for a `WAIT` that got no reply in time.
    fn timed_out(&self, connection: &Connection, wait_time: Duration) -> StoreError {
        StoreError::unanswered(format!(
            "{} did not report in time whether {} replica(s) had confirmed the lock within {}ms, \
             so the lock is treated as unconfirmed",
            connection.address(),
            self.count,
            wait_time.as_millis()
        ))
    }
}

/// Consumes the replies to one caller's renewals in a batch. Fails unless all of them succeeded.
fn are_held(
    connection: &Connection,
    renewals: &[Renewal],
    replies: &mut impl Iterator<Item = Result<Value, RedisError>>,
) -> Result<()> {
    // Consume all of this member's replies up front. Otherwise, an early return would leave some of
    // them for the next member to read.
    let replies: Vec<_> = renewals.iter().zip(replies).collect();

    for ((script, _), renewed) in replies {
        let explain = |error| connection.endpoint.explain(error, Some(&script.source));
        if connection.int_reply(renewed.map_err(explain))? != 1 {
            let text = format!(
                "a lock disappeared from {} before the replicas confirmed it",
                connection.address()
            );
            return Err(StoreError::transient(text));
        }
    }

    Ok(())
}

/// Returns the timeout to pass to `WAIT`, and the timeout for its reply. The last sixteenth of
/// `time` is reserved for releasing the lock if the replicas don't confirm it.
fn split_timeout(time: Duration) -> (Duration, Duration) {
    let limit = time * 15 / 16;
    // Redis checks the timeouts of `WAIT` ten times a second, so the reply may be 100 ms late.
    let wait = limit.saturating_sub(Duration::from_millis(120));
    (wait.max(time / 2), limit)
}
