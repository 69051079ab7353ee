//! Lets replicas confirm a lock before it counts as held.
//!
//! `WAIT` blocks its connection until replicas have answered, or until its time is over. So it has
//! a second connection. On the one that all commands share, a failing replica would hold up every
//! caller.
//!
//! This is no store that wraps a store: the node that has granted a lock must be asked, and only
//! the code that follows the redirects of a cluster knows that node.

use std::sync::Arc;
use std::time::Duration;

use redis::{RedisError, Value};

use crate::clock::Time;
use crate::store::{Lock, StoreError};
use crate::stores::Result;
use crate::stores::redis::protocol::command::Command;
use crate::stores::redis::protocol::scripts::{Script, millis};
use crate::stores::redis::transport::ack_batch::Renewal;
use crate::stores::redis::transport::connection::{Connection, left, timeout_of};
use crate::stores::redis::transport::pool::Pool;

/// How many replicas must confirm a lock, and the connections over which they are asked.
pub(crate) struct Replicas {
    pub(crate) count: u32,
    pub(crate) pool: Arc<Pool>,
}

/// The script that replicas confirm, for each lock.
type Write = fn(&Lock<'_>) -> &'static Script;

/// What is ready before a lock is asked for.
pub(crate) struct AckRoute {
    /// Where the request for confirmation will go.
    connection: Arc<Connection>,
    pub(crate) sent: Time,
}

impl Replicas {
    /// Opens the connection over which replicas will be asked.
    pub(crate) async fn connect(&self, timeout: Duration) -> Result<AckRoute> {
        let connection = self.pool.get(timeout).await?;
        Ok(AckRoute {
            connection,
            sent: Time::now(),
        })
    }

    /// Returns once enough replicas have what `write` writes again: the locks, or a saved result.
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

    async fn join_batch(
        &self,
        write: Write,
        connection: &Connection,
        locks: &[Lock<'_>],
        timeout: Duration,
    ) -> Result<()> {
        let begin = Time::now();
        // Renewals go by their text. If the server didn't know a hash, WAIT would have no write to
        // wait for.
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
        if let Some(reply) = member.take_result() {
            return reply;
        }
        let sent = self.send_batch(connection, left(timeout, begin)).await;
        member.take_result().unwrap_or(sent)
    }

    /// Renews the locks of all callers in the batch, and waits for replicas, all in one pipeline.
    ///
    /// `WAIT` only looks at writes of its own connection, and the renewals are these writes. A
    /// replica that has them also has what was written earlier over other connections. And the
    /// renewals show whether the locks are still held.
    ///
    /// If too few replicas confirm, only the caller that asks gets this answer. The others may have
    /// time left.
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
                "{count} of {} replicas of {} confirmed the lock within {}ms, so it does not count",
                self.count,
                connection.address(),
                wait_time.as_millis()
            ))),
            Ok(other) => Err(connection.unexpected(&other)),
            Err(error) => Err(connection.explain(error)),
        };
        let mut replies = replies.into_iter();
        for member in members {
            match are_held(connection, &member.renewals, replies.by_ref()) {
                Ok(()) if enough.is_err() => {}
                reply => member.settle(reply),
            }
        }
        enough
    }

    fn timed_out(&self, connection: &Connection, wait_time: Duration) -> StoreError {
        StoreError::unanswered(format!(
            "{} did not say in time how many of {} replicas confirmed the lock within {}ms, so it \
             does not count",
            connection.address(),
            self.count,
            wait_time.as_millis()
        ))
    }
}

/// Whether all locks of a caller were renewed.
fn are_held(
    connection: &Connection,
    renewals: &[Renewal],
    replies: &mut impl Iterator<Item = Result<Value, RedisError>>,
) -> Result<()> {
    // All answers are taken, so that the next caller finds its own.
    let replies: Vec<_> = renewals.iter().zip(replies).collect();
    for ((script, _), renewed) in replies {
        if connection.int_reply(renewed, script)? != 1 {
            let text = format!(
                "a lock was gone from {} before replicas confirmed it",
                connection.address()
            );
            return Err(StoreError::transient(text));
        }
    }
    Ok(())
}

/// For how long to wait for replicas, and for how long to wait for the answer. The rest of the time
/// is for releasing the lock again. A server looks at its `WAIT`s ten times a second, so its answer
/// may be late by that.
fn split_timeout(time: Duration) -> (Duration, Duration) {
    let limit = time * 15 / 16;
    let wait = limit.saturating_sub(Duration::from_millis(120));
    (wait.max(time / 2), limit)
}
