//! Waits for enough replicas to acknowledge a lock or a saved result (`replica_acks`).
//!
//! `WAIT` blocks its connection until the replicas acknowledge or it times out, so it runs on a
//! second connection. On the shared connection, a failing replica would stall every caller.
//!
//! # Steps
//!
//! 1. The caller opens the second connection, and then acquires the lock over the shared one.
//! 2. The caller joins the second connection's `AckBatch`, with a renewal for each of its locks.
//! 3. A task pipelines all members' renewals, followed by one `WAIT` with the oldest member's timeout.
//!    No caller does this, because the others would then depend on that caller being polled.
//! 4. If enough replicas acknowledge, each member whose renewals succeeded is confirmed. A member
//!    whose renewal failed receives that error. If too few replicas acknowledge, only the oldest
//!    member fails, and the others stay in the next batch.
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
use tokio::sync::oneshot;

use crate::base::clock::Time;
use crate::base::task;
use crate::builtin::Result;
use crate::builtin::redis::protocol::command::Command;
use crate::builtin::redis::protocol::scripts::{Script, millis};
use crate::builtin::redis::transport::ack_batch::{AckSender, AckWaiter, ScriptCall};
use crate::builtin::redis::transport::connection::{Connection, left, timeout_of};
use crate::builtin::redis::transport::pool::Pool;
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
        // The caller may have been paused since its write, which must not count against the replicas.
        let timeout = timeout_of(locks);
        let deadline = Time::after(left(timeout, route.sent).max(timeout / 4));
        let left = || deadline.remaining();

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

    /// Joins the batch of callers that share a `WAIT` on this connection, and waits for the result.
    async fn join_batch(
        &self,
        write: Write,
        connection: &Arc<Connection>,
        locks: &[Lock<'_>],
        timeout: Duration,
    ) -> Result<()> {
        // Send the script's text rather than its hash. If the renewal failed with `NOSCRIPT`,
        // `WAIT` would have no write to wait for.
        let renewals = locks.iter().map(|lock| {
            let script = write(lock);
            (
                &script.source,
                script.command(script.source.by_text(), lock, connection.identity()),
            )
        });

        // Reserve the last sixteenth of the time for releasing the lock if it isn't confirmed.
        let limit = timeout * 15 / 16;
        let (reply, result) = oneshot::channel();
        let member = AckWaiter {
            scripts: renewals.collect(),
            deadline: Time::after(limit),
            reply,
        };
        if let Some(sender) = connection.acks.join(member) {
            task::spawn(send_batches(sender, connection.clone(), self.count));
        }

        match tokio::time::timeout(limit, result).await {
            Ok(Ok(result)) => result.map(drop),
            _ => Err(timed_out(connection, self.count, wait_time(limit))),
        }
    }
}

impl Connection {
    /// Fails if a Sentinel primary appears to be isolated. The renewals just sent over this
    /// connection can't be trusted in that case, because a new primary may be granting the same locks.
    ///
    /// Replicas are checked only while most sentinels are silent, so a dead replica alone never
    /// causes a lost lock. `WAIT` runs on the renewals' own connection, because opening a new
    /// connection would need a sentinel.
    pub(crate) async fn check_isolation(&self, timeout: Duration) -> Result<()> {
        let Some(primary) = self.endpoint.primary.as_ref() else {
            return Ok(());
        };
        let wanted = match self.endpoint.setup.config.replica_acks {
            0 => primary.candidates(),
            explicit => explicit.into(),
        };
        if wanted == 0 || primary.has_majority() {
            return Ok(());
        }

        let wait = Command::new("WAIT")
            .number(wanted)
            .number(millis(MAX_RENEWAL_WAIT.min(timeout / 4)));
        let confirmed = self.number(&self.request(&wait, timeout).await?)?;

        // Before failing, check again whether a majority of the sentinels reports this primary. The
        // background poll of the sentinels may simply have been late, and finished during the
        // `WAIT`.
        if confirmed.unsigned_abs() >= wanted || primary.has_majority() {
            return Ok(());
        }
        Err(StoreError::transient(format!(
            "{} may be isolated by a network partition: a majority of the sentinels can't be \
             reached, and only {confirmed} of {wanted} replicas confirmed the renewal",
            self.address()
        )))
    }
}

/// Sends one batch after another, until no caller is waiting for `count` replicas.
async fn send_batches(mut sender: AckSender, connection: Arc<Connection>, count: u32) {
    let mut unconfirmed = Vec::new();
    while let Some(members) = sender.next_batch(unconfirmed) {
        unconfirmed = send_batch(members, &connection, count).await;
    }
}

/// Sends the renewals of `members`, followed by one `WAIT`, and replies to the members (step 4 in the
/// module docs). Returns those that may try again.
async fn send_batch(
    members: Vec<AckWaiter>,
    connection: &Connection,
    count: u32,
) -> Vec<AckWaiter> {
    let oldest = members.first().map(|member| member.deadline);
    let timeout = oldest.unwrap_or_default().remaining();
    let wait_time = wait_time(timeout);

    let renewals = members
        .iter()
        .flat_map(|member| &member.scripts)
        .map(|(_, renewal)| renewal.clone());
    let wait = Command::new("WAIT")
        .number(u64::from(count))
        .number(millis(wait_time));
    let commands: Vec<_> = renewals.chain([wait]).collect();

    let (mut replies, enough) = match connection.send_all(&commands, timeout).await {
        Ok(mut replies) => {
            let reply = replies.pop().unwrap_or(Ok(Value::Nil));
            let enough = are_enough(connection, reply, count, wait_time);
            (replies.into_iter(), enough)
        }
        Err(error) if error.is_timeout() => (
            Vec::new().into_iter(),
            Err(timed_out(connection, count, wait_time)),
        ),
        Err(error) => (Vec::new().into_iter(), Err(connection.explain(error))),
    };

    let mut unconfirmed = Vec::new();
    for (index, member) in members.into_iter().enumerate() {
        match are_held(connection, &member.scripts, replies.by_ref()) {
            // Don't fail this caller yet, because it may have time left for another `WAIT`.
            Ok(()) if enough.is_err() && index > 0 => unconfirmed.push(member),
            held => member.complete(held.and(enough.clone()).map(|()| Value::Int(1))),
        }
    }
    unconfirmed
}

/// Checks the reply to a `WAIT` for `wanted` replicas.
fn are_enough(
    connection: &Connection,
    reply: Result<Value, RedisError>,
    wanted: u32,
    wait_time: Duration,
) -> Result<()> {
    let count = connection.number(&reply.map_err(|error| connection.explain(error))?)?;
    if count >= i64::from(wanted) {
        return Ok(());
    }

    let text = format!(
        "only {count} of {wanted} replicas of {} confirmed the lock within {}ms, which is fewer \
         than `replica_acks` requires",
        connection.address(),
        wait_time.as_millis()
    );
    Err(StoreError::transient(text).because(Cause::Unreplicated))
}

/// Returns the error for a `WAIT` that got no reply in time.
fn timed_out(connection: &Connection, count: u32, wait_time: Duration) -> StoreError {
    StoreError::unanswered(format!(
        "{} did not report in time whether {count} replica(s) had confirmed the lock within {}ms, \
         so the lock is treated as unconfirmed",
        connection.address(),
        wait_time.as_millis()
    ))
}

/// Consumes the replies to one caller's renewals in a batch. Fails unless all of them succeeded.
fn are_held(
    connection: &Connection,
    renewals: &[ScriptCall],
    replies: &mut impl Iterator<Item = Result<Value, RedisError>>,
) -> Result<()> {
    // Consume all of this member's replies up front. Otherwise, an early return would leave some of
    // them for the next member to read.
    let replies: Vec<_> = renewals.iter().zip(replies).collect();

    for ((script, _), renewed) in replies {
        let explain = |error| connection.endpoint.explain(error, Some(script));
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

/// Returns the timeout to pass to a `WAIT` whose reply has to arrive within `limit`.
fn wait_time(limit: Duration) -> Duration {
    // Redis checks the timeouts of `WAIT` ten times a second, so the reply may be 100 ms late.
    let wait = limit.saturating_sub(Duration::from_millis(120));
    wait.max(limit * 8 / 15)
}
