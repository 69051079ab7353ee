//! Runs scripts over a connection, and implements releases and pings.
//!
//! A script is first sent with `EVALSHA`. After a `NOSCRIPT` error, it is resent with `EVAL` within
//! the same timeout.

use std::time::Duration;

use redis::{RedisError, Value};

use crate::base::clock::Time;
use crate::builtin::Result;
use crate::builtin::redis::protocol::batches;
use crate::builtin::redis::protocol::command::Command;
use crate::builtin::redis::protocol::errors::{has_several_slots, is_cross_slot, is_noscript};
use crate::builtin::redis::protocol::identity::Identity;
use crate::builtin::redis::protocol::outcomes::Freed;
use crate::builtin::redis::protocol::scripts::{self, RELEASE, Script, Source};
use crate::builtin::redis::transport::connection::{Connection, left, since, timeout_of};
use crate::store::{Lock, MarkChange, StoreError};

/// The number of locks in the request that a command belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestSize {
    OneLock,
    SeveralLocks,
}

impl Connection {
    /// Releases a lock, and ensures that the release runs after every earlier command on this
    /// connection.
    pub(crate) async fn release_behind(&self, lock: &Lock<'_>) -> Result<Freed> {
        // Close the batches first. Otherwise, a batched release would overtake an acquisition that
        // is deferred or still in an open batch.
        self.link.close_batches();
        match &self.endpoint.primary {
            // Writes to a former primary are lost, so there is nothing to release.
            Some(primary) if primary.has_moved() => Err(StoreError::unanswered(format!(
                "{} is no longer the primary",
                self.address()
            ))),
            _ => self.release(lock).await,
        }
    }

    /// Releases a lock that may have waiters.
    pub(crate) async fn release(&self, lock: &Lock<'_>) -> Result<Freed> {
        // Queues need scripts, so on a server without scripts the lock can't have waiters.
        if !self.link.capabilities.has_scripts {
            return self.free_unwaited(lock).await;
        }

        let (Some(mark), Some(_)) = (lock.mark, &lock.save) else {
            return self.run(&RELEASE, lock).await.map(Freed::from_release);
        };

        match self
            .eval_with_mark(&RELEASE, scripts::release_unmarking, lock)
            .await
        {
            None => self.run(&RELEASE, lock).await.map(Freed::from_release),
            Some(Err(error)) if error.is_foreign() => Ok(Freed::NotOurs),
            Some(reply) => {
                let freed = Freed::from_release(self.number(&reply?)?);
                if freed == Freed::Released {
                    mark.confirm();
                }
                Ok(freed)
            }
        }
    }

    /// Runs a script that returns an integer. Returns 0 if the key contains something that isn't a
    /// lock.
    pub(crate) async fn run(&self, script: &'static Script, lock: &Lock<'_>) -> Result<i64> {
        match self.eval(script, lock).await {
            Err(error) if error.is_foreign() => Ok(0),
            reply => self.number(&reply?),
        }
    }

    /// Runs a script that returns an integer for each lock, in one pipeline. The timeout counts
    /// from `begin`.
    pub(crate) async fn run_all(
        &self,
        script: &(dyn Fn(&Lock<'_>) -> &'static Script + Sync),
        locks: &[Lock<'_>],
        begin: Time,
    ) -> Vec<Result<i64>> {
        if let [lock] = locks {
            return vec![self.run(script(lock), &since(begin, lock)).await];
        }

        let left = || left(timeout_of(locks), begin);
        let command = |lock: &Lock<'_>, eval: fn(&Source) -> Command| {
            let script = script(lock);
            let command = script.command(eval(&script.source), lock, self.identity());
            self.batchable(command, &script.source, lock, RequestSize::SeveralLocks)
        };

        let replies = async {
            let commands: Vec<_> = locks
                .iter()
                .map(|lock| command(lock, Source::by_hash))
                .collect();
            let mut replies = self.send_all(&commands, left()).await?;

            // Resend only the commands that failed with `NOSCRIPT`. The other commands may have run
            // in a batch, and repeating a release would wrongly report the lock as lost.
            let (missing, commands): (Vec<_>, Vec<_>) = replies
                .iter_mut()
                .zip(locks)
                .filter(|(reply, _)| reply.as_ref().is_err_and(is_noscript))
                .map(|(reply, lock)| (reply, command(lock, Source::by_text)))
                .unzip();
            if !missing.is_empty() {
                let resent = self.send_all(&commands, left()).await?;
                for (reply, again) in missing.into_iter().zip(resent) {
                    *reply = again;
                }
            }

            Ok(replies)
        };

        match replies.await {
            Ok(replies) => replies
                .into_iter()
                .zip(locks)
                .map(|(reply, lock)| self.int_reply(reply, script(lock)))
                .collect(),
            Err(error) => vec![Err(self.explain(error)); locks.len()],
        }
    }

    /// Converts a script's reply to an integer. Returns 0 if the key contains something that isn't
    /// a lock.
    pub(crate) fn int_reply(
        &self,
        reply: Result<Value, RedisError>,
        script: &Script,
    ) -> Result<i64> {
        match reply.map_err(|error| self.endpoint.explain(error, Some(&script.source))) {
            Ok(value) => self.number(&value),
            Err(error) if error.is_foreign() => Ok(0),
            Err(error) => Err(error),
        }
    }

    /// Checks the server by setting the expiry of a key that never exists. Unlike `PING`, this
    /// needs no extra ACL permission, follows the slot in a cluster, and fails on a server that
    /// rejects writes.
    pub(crate) async fn ping(&self, lock: &Lock<'_>) -> Result<()> {
        let command = |name| Command::new(name).name(&self.identity().name_of(lock), ":ping");

        // Without scripts, our user may not have permission to run `PEXPIRE`.
        let ping = if self.link.capabilities.has_scripts {
            command("PEXPIRE").number(1)
        } else {
            command("PTTL")
        };

        let answer = self.request(&ping, lock.timeout).await;
        if lock.is_of_holder && answer.as_ref().is_err_and(StoreError::is_unanswered) {
            self.retire_if_silent_for(lock.timeout);
        }
        answer.map(drop)
    }

    /// Runs a script for one lock, in a batch if possible.
    pub(crate) async fn eval(&self, script: &'static Script, lock: &Lock<'_>) -> Result<Value> {
        let command = |eval| {
            self.batchable(
                script.command(eval, lock, self.identity()),
                &script.source,
                lock,
                RequestSize::OneLock,
            )
        };
        self.call(&script.source, &command, lock.timeout).await
    }

    /// Runs a script that changes both a lock and its mark. `command` adds the keys and arguments.
    ///
    /// Returns `None` without changing anything if the lock has no mark, or if the mark may be on
    /// another server.
    pub(crate) async fn eval_with_mark(
        &self,
        script: &'static Script,
        command: fn(Command, &Lock<'_>, &MarkChange, &Identity) -> Command,
        lock: &Lock<'_>,
    ) -> Option<Result<Value>> {
        let mark = lock.mark?;
        if !self.endpoint.setup.has_one_shard() {
            return None;
        }

        let command = |eval| {
            let command = command(eval, lock, mark, self.identity());
            self.batchable(command, &script.source, lock, RequestSize::OneLock)
        };

        // Record the mark as sent before sending it, because the caller may be cancelled during the
        // request.
        mark.note_sent();
        match self.call(&script.source, &command, lock.timeout).await {
            Err(error) if is_cross_slot(&error) => None,
            reply => Some(reply),
        }
    }

    /// Runs a script by its hash. If the server doesn't know the script, for example after a
    /// restart, a failover or a `SCRIPT FLUSH`, sends the script's text instead.
    pub(crate) async fn call(
        &self,
        script: &Source,
        command: &(dyn Fn(Command) -> Command + Sync),
        timeout: Duration,
    ) -> Result<Value> {
        let begin = Time::now();
        let mut reply = self.send(&command(script.by_hash()), timeout).await;
        if reply.as_ref().is_err_and(is_noscript) {
            let left = left(timeout, begin);
            reply = self.send(&command(script.by_text()), left).await;
        }

        // A `CROSSSLOT` error shows that there are several shards behind this endpoint, regardless
        // of what `HELLO` reported.
        if reply.as_ref().is_err_and(has_several_slots) {
            self.endpoint.setup.assume_shards();
        }
        reply.map_err(|error| self.endpoint.explain(error, Some(script)))
    }

    /// Marks a script's command as batchable if this store can use batches. Batching requires a
    /// server with a single shard, because a batch combines keys from several slots.
    pub(crate) fn batchable(
        &self,
        mut command: Command,
        script: &'static Source,
        lock: &Lock<'_>,
        size: RequestSize,
    ) -> Command {
        let setup = &self.endpoint.setup;
        command.batch = if setup.has_one_shard() && setup.has_batches {
            batches::of(script, lock, size == RequestSize::OneLock)
        } else {
            None
        };
        command
    }
}

/// Returns the error for a missing reply.
pub(crate) fn too_few<T>() -> Result<T> {
    Err(StoreError::unanswered(
        "the server sent fewer replies than expected",
    ))
}
