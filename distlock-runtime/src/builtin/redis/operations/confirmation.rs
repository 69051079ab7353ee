//! Writes a batch of marks, and finds out whether they would survive a failover.
//!
//! # Steps
//!
//! 1. A task pipelines the members' writes, one `WAIT` and `INFO replication`. It uses a second
//!    connection, because `WAIT` blocks its connection, and covers only the writes made on it.
//! 2. While fewer replicas have confirmed the writes than `INFO` lists, the task repeats `WAIT` and
//!    `INFO`. A silent replica could still be promoted, so only the primary may give up on it.
//! 3. If the sentinels know of more replicas than have confirmed, the task asks for their consent.
//!
//! Callers that arrive in the meantime form the next batch.

use std::sync::Arc;
use std::time::Duration;

use redis::{RedisError, Value};

use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::builtin::hazard::Hazard;
use crate::builtin::redis::protocol::command::Command;
use crate::builtin::redis::protocol::error_reply::code_of;
use crate::builtin::redis::protocol::info::Info;
use crate::builtin::redis::protocol::scripts::millis;
use crate::builtin::redis::transport::ack_batch::{AckSender, AckWaiter};
use crate::builtin::redis::transport::connection::Connection;
use crate::builtin::redis::transport::pool::Pool;
use crate::builtin::redis::transport::surveying::is_unavailable;
use crate::builtin::{Result, ServerCheck};
use crate::store::{Cause, StoreError};

/// The timeout of one `WAIT`, which is how long calls pause when a replica disconnects. If that
/// replica was promoted in a cluster, this is also the time that the old primary has to find out.
const WAIT_TIME: Duration = Duration::from_millis(500);

/// The replies to a pipeline.
type Replies = Vec<Result<Value, RedisError>>;

/// The connections that one batch uses.
struct Route<'a> {
    /// The callers' connection, which has the survey of the server.
    main: &'a Connection,
    second: &'a Connection,
}

/// Sends one batch after another, until no caller on `main` is waiting.
pub(super) async fn send_batches(mut sender: AckSender, main: Arc<Connection>, pool: Arc<Pool>) {
    while let Some(members) = sender.next_batch(Vec::new()) {
        let second = match pool.get(pool.connector.connect_timeout()).await {
            Ok(second) if main.is_asking() => Arc::new(second.asking()),
            Ok(second) => second,
            Err(error) => {
                complete_all(members, &Err(error));
                continue;
            }
        };

        let route = Route {
            main: &main,
            second: &second,
        };
        boxed(route.send_batch(members)).await;
    }
}

impl Route<'_> {
    async fn send_batch(&self, members: Vec<AckWaiter>) {
        let scripts = members.iter().flat_map(|member| &member.scripts);
        let commands = scripts.map(|(_, command)| command.clone()).collect();
        let sent = Time::now();
        let mut replies = match self.send_with_wait(commands).await {
            Ok(replies) => replies.into_iter(),
            Err(error) => return complete_all(members, &Err(error)),
        };

        // A member that has written nothing needs no confirmation.
        let mut writers = Vec::new();
        for member in members {
            match self.outcome_of(&member, &mut replies) {
                Ok(Value::Int(1)) => writers.push(member),
                outcome => member.complete(outcome),
            }
        }
        if writers.is_empty() {
            return;
        }

        let confirmed = boxed(self.confirm(&writers, replies.collect(), sent)).await;
        complete_all(writers, &confirmed.map(|()| Value::Int(1)));
    }

    /// Sends `commands`, followed by a `WAIT` if there are replicas to wait for, and by `INFO`.
    async fn send_with_wait(&self, mut commands: Vec<Command>) -> Result<Replies> {
        let replicas = self.main.replicas_to_await();
        if replicas > 0 {
            let wait = Command::new("WAIT").number(replicas.into());
            commands.push(wait.number(millis(WAIT_TIME)));
        }
        commands.push(Command::new("INFO").arg("replication"));

        let timeout = WAIT_TIME + self.main.endpoint.setup.config.command_timeout();
        let replies = self.second.send_all(&commands, timeout).await;
        replies.map_err(|error| self.second.explain(error))
    }

    /// Consumes the replies to a member's scripts, and returns the reply to its write.
    fn outcome_of(
        &self,
        member: &AckWaiter,
        replies: &mut impl Iterator<Item = Result<Value, RedisError>>,
    ) -> Result<Value> {
        let mut replies = member.scripts.iter().zip(replies).map(|((script, _), it)| {
            it.map_err(|error| self.second.endpoint.explain(error, Some(script)))
        });
        let (write, may_start) = (replies.next(), replies.next());

        let written = write.unwrap_or_else(|| Err(unconfirmed(self.second)))?;
        if let (Value::Int(1), Some(may_start)) = (&written, may_start) {
            self.second.ensure_may_start(may_start)?;
        }
        Ok(written)
    }

    /// Implements steps 2 and 3. `replies` are those to the first `WAIT` and `INFO`, which were
    /// sent at `sent`.
    async fn confirm(&self, writers: &[AckWaiter], mut replies: Replies, sent: Time) -> Result<()> {
        let is_waiting = |it: &AckWaiter| Time::now() < it.deadline && !it.reply.is_closed();

        let confirmed = loop {
            let confirmed = self.count_confirmations(replies, sent)?;
            if confirmed >= self.main.replicas_to_await().into() {
                break confirmed;
            }
            if !writers.iter().any(is_waiting) {
                return Err(unconfirmed(self.second));
            }
            replies = self.send_with_wait(Vec::new()).await?;
        };

        let primary = self.second.endpoint.primary.as_ref();
        let Some(primary) = primary.filter(|it| confirmed < it.candidates()) else {
            self.main.sentinels.lock().end_shortfall();
            return Ok(());
        };

        let mut panel = std::mem::take(&mut *self.main.sentinels.lock());
        let consent = boxed(primary.ensure_undisputed(&mut panel, confirmed)).await;
        *self.main.sentinels.lock() = panel;
        consent
    }

    /// Returns how many replicas have confirmed the writes, and updates the survey with the number
    /// of those that have to.
    fn count_confirmations(&self, mut replies: Replies, sent: Time) -> Result<u64> {
        let (info, wait) = (replies.pop(), replies.pop());
        let text = self.second.info_in(info.unwrap_or(Ok(Value::Nil)))?;
        let info = Info(&text);
        if info.is_replica() && !self.main.skips(ServerCheck::Role) {
            self.second.retire_as_demoted();
            return Err(self.second.error_of_replica());
        }

        // Without a `WAIT`, nothing has shown that a replica is gone for good.
        let Some(wait) = wait else {
            self.main.survey.observe(info.followers());
            return Ok(0);
        };
        self.main.survey.observe_after_wait(info.followers(), sent);

        match wait {
            Ok(count) => Ok(self.second.number(&count)?.unsigned_abs()),
            Err(error) => self.do_without_wait(error).map(|()| 0),
        }
    }

    /// Decides whether a mark is accepted although `WAIT` has failed with `error`.
    fn do_without_wait(&self, error: RedisError) -> Result<()> {
        if !is_unavailable(&error) || self.main.endpoint.setup.config.replica_acks > 0 {
            return Err(self.second.explain(error));
        }
        if self.main.replicas_to_await() == 0 {
            return Ok(());
        }

        if code_of(&error) == Some("NOPERM") {
            return Hazard::refusal(&[forbidden_wait()], &[]);
        }

        self.main.survey.note_missing_wait();
        let text = "this server has replicas but doesn't support the WAIT command, so a `#[once]` \
            or `at_most_once` function can run again after a failover; to silence this warning, \
            add `skip_check=replication` to the URL's parameters";
        self.main.warn(ServerCheck::Replication, text);
        Ok(())
    }
}

/// Returns the hazard of a server with replicas, on which our user may not run `WAIT`.
pub(super) fn forbidden_wait() -> Hazard {
    let found = "Redis has replicas, but our user isn't allowed to wait for them";
    let fix = "grant `+wait` to the Redis user";
    Hazard::new(ServerCheck::Replication, found, fix)
}

fn complete_all(members: Vec<AckWaiter>, outcome: &Result<Value>) {
    for member in members {
        member.complete(outcome.clone());
    }
}

/// Returns the error for a mark that the replicas didn't confirm in time.
pub(super) fn unconfirmed(connection: &Connection) -> StoreError {
    let text = format!(
        "the work wasn't started, because {} did not report in time that its replicas had recorded \
         the attempt; check that the server and all of its replicas are responding",
        connection.address()
    );
    StoreError::unanswered(text).because(Cause::Unreplicated)
}
