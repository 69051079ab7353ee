//! Queues a socket's commands until their replies arrive. Script calls that are ready at the same
//! time are batched into one command, a technique known as group commit.
//!
//! # Data
//!
//! [`Queue`] holds the encoded commands that haven't been sent, a FIFO with the [`Callers`] of each
//! encoded command, and the open batches, which aren't encoded yet. *Deferred* commands wait behind
//! the open batches.
//!
//! # Steps
//!
//! 1. A batchable command joins the open batch that has the same script, number of keys and common
//!    arguments. If there is none, it opens a new batch.
//! 2. All open batches close at the next write, when one of them is full, and before any command
//!    that isn't batchable. This means that no command waits for a batch to fill. A plain `SET`
//!    doesn't close the batches, but is deferred until they close. Busy callers alternate between
//!    `SET` and release, so release batches would otherwise have only about two members.
//! 3. A batch with one member is sent as that member's own command. A larger batch is sent as a
//!    batch script, which returns an array with a reply for each member.
//! 4. A member whose reply is nil is resent on its own. If the whole batch fails, all members are
//!    resent, and batching stops for [`PAUSE`] unless the error is `NOSCRIPT`.
//!
//! # Invariants
//!
//! - `callers` has one entry for each encoded command that is awaiting a reply, in wire order.
//! - When batches close together, the releases go first, and the deferred commands follow all of
//!   the batches. An acquisition can therefore overtake a release only if the release has to be
//!   resent.
//! - A member whose caller has gone is not resent.

use std::collections::VecDeque;
use std::time::Duration;

use redis::Value;
use tokio::sync::oneshot::Sender;

use crate::base::clock::Time;
use crate::builtin::redis::protocol::command::{BatchScript, Command};
use crate::builtin::redis::protocol::errors::{has_several_slots, is_noscript};

/// The maximum number of members in a batch. Larger batches would leave the server idle while they
/// fill.
const MAX_BATCH_LEN: usize = 16;

/// The maximum size of a command in a batch. Larger commands gain nothing from batching.
const MAX_MEMBER_BYTES: usize = 4 << 10;

/// How long batching is turned off after the server rejects a batch. For example, a proxy may
/// reject a batch whose keys are on several shards.
const PAUSE: Duration = Duration::from_secs(10);

/// The commands of a socket, from their submission to their reply.
#[derive(Default)]
pub(super) struct Queue {
    /// The encoded commands that aren't written yet.
    pub(super) unsent: Vec<u8>,
    /// The recipients of the replies, in the order of the commands.
    callers: VecDeque<Callers>,
    /// The batches that still accept members, releases first.
    open: Vec<Batch>,
    /// The encoded commands that are held back until the open batches close, and are then written
    /// after them.
    deferred: Vec<u8>,
    /// The caller of each deferred command.
    deferred_callers: Vec<Sender<Value>>,
    /// The batch scripts that were already sent with `EVAL`, and should now work with `EVALSHA`.
    loaded: Vec<&'static BatchScript>,
    /// When a whole batch last failed with an error other than `NOSCRIPT`.
    refused_at: Option<Time>,
}

/// The recipients of one reply. Dropping a sender gives its caller an error.
pub(super) enum Callers {
    /// A single caller.
    ///
    /// The second field is set if the command is a release that was resent after its batch failed,
    /// and contains the batch's error. The batch may have released the lock before failing. If the
    /// resent release finds no lock, the caller therefore receives that error instead of a false
    /// report that the lock was lost.
    One(Sender<Value>, Option<Value>),
    Batch(Batch),
}

/// Commands that differ only in their keys and their per-member arguments.
pub(super) struct Batch {
    script: &'static BatchScript,
    /// The number of keys of each member.
    keys: usize,
    /// The encoded arguments that all members have in common.
    common: Vec<u8>,
    members: Vec<BatchedCommand>,
}

/// One member of a batch: the original command, and its caller.
pub(super) struct BatchedCommand {
    command: Command,
    caller: Sender<Value>,
}

/// The members of a batch that must be resent individually.
#[derive(Default)]
pub(super) struct Retries {
    pub(super) members: Vec<BatchedCommand>,
    /// The server's reply to the batch. Set only if the whole batch failed.
    refusal: Option<Value>,
    are_releases: bool,
}

impl Queue {
    /// Returns `true` if no command is queued or in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.callers.is_empty() && self.open.is_empty() && self.deferred.is_empty()
    }

    pub(super) fn has_unsent(&self) -> bool {
        self.encoded_bytes() > 0 || !self.open.is_empty()
    }

    /// Returns the size of the unsent commands, without the open batches.
    pub(super) fn encoded_bytes(&self) -> usize {
        self.unsent.len() + self.deferred.len()
    }

    /// Queues a command, or adds it to a batch. `caller` gets the reply.
    pub(super) fn add(&mut self, command: &Command, caller: Sender<Value>) {
        if command.is_deferrable {
            command.write_to(&mut self.deferred);
            return self.deferred_callers.push(caller);
        }

        let Some(script) = command.batch else {
            return self.add_unbatched(command, caller);
        };
        if command.bytes() > MAX_MEMBER_BYTES || self.is_paused() {
            return self.add_unbatched(command, caller);
        }

        let (keys, mut arguments) = command.of_script();
        // Skip the keys once here, instead of once for each open batch below.
        arguments.by_ref().take(keys).for_each(drop);
        let common = arguments
            .enumerate()
            .filter(|(index, _)| !(script.is_own)(*index))
            .map(|(_, argument)| argument);

        // Compare the common arguments piece by piece, which needs no allocation.
        let fits = |batch: &&mut Batch| {
            std::ptr::eq(batch.script, script)
                && batch.keys == keys
                && common
                    .clone()
                    .try_fold(&*batch.common, <[u8]>::strip_prefix)
                    .is_some_and(<[u8]>::is_empty)
        };

        let member = BatchedCommand {
            command: command.clone(),
            caller,
        };
        if let Some(batch) = self.open.iter_mut().find(fits) {
            batch.members.push(member);
            if batch.members.len() == MAX_BATCH_LEN {
                self.close_batches();
            }
        } else {
            let index = if script.is_release {
                0
            } else {
                self.open.len()
            };
            let batch = Batch {
                script,
                keys,
                common: common.collect::<Vec<_>>().concat(),
                members: vec![member],
            };
            self.open.insert(index, batch);
        }
    }

    /// Queues a command behind all open batches. `caller` gets the reply.
    pub(super) fn add_unbatched(&mut self, command: &Command, caller: Sender<Value>) {
        self.close_batches();
        self.add_alone(command, caller, None);
    }

    /// Encodes a command without batching it. For `batch_error`, see [`Callers::One`].
    fn add_alone(&mut self, command: &Command, caller: Sender<Value>, batch_error: Option<Value>) {
        command.write_to(&mut self.unsent);
        self.callers.push_back(Callers::One(caller, batch_error));
    }

    fn is_paused(&self) -> bool {
        self.refused_at.is_some_and(|time| time.age() < PAUSE)
    }

    /// Encodes all open batches into `unsent`, followed by the deferred commands.
    pub(super) fn close_batches(&mut self) {
        for mut batch in std::mem::take(&mut self.open) {
            if batch.members.len() > 1 {
                let is_loaded = self
                    .loaded
                    .iter()
                    .any(|known| std::ptr::eq(*known, batch.script));
                if !is_loaded {
                    self.loaded.push(batch.script);
                }

                batch.command(is_loaded).write_to(&mut self.unsent);
                self.callers.push_back(Callers::Batch(batch));
            } else if let Some(BatchedCommand { command, caller }) = batch.members.pop() {
                self.add_alone(&command, caller, None);
            }
        }

        self.unsent.append(&mut self.deferred);
        let callers = self.deferred_callers.drain(..);
        self.callers
            .extend(callers.map(|caller| Callers::One(caller, None)));
    }

    /// Removes and returns the recipients of the next reply.
    pub(super) fn next_callers(&mut self) -> Option<Callers> {
        self.callers.pop_front()
    }

    /// Queues each member of a failed batch again as an individual command.
    pub(super) fn resend(&mut self, failed: Retries) {
        let mut batch_error = None;
        match failed.refusal.clone().map(Value::extract_error) {
            // The server lost its script cache, so the batch didn't run. Send the next batch with
            // `EVAL`.
            Some(Err(error)) if is_noscript(&error) => self.loaded.clear(),
            Some(refusal) => {
                self.refused_at = Some(Time::now());
                // The server checks slots before it runs a script, so a batch that failed with
                // `CROSSSLOT` can't have released anything.
                let may_have_run = !refusal.is_err_and(|error| has_several_slots(&error));
                if failed.are_releases && may_have_run {
                    batch_error = failed.refusal;
                }
            }
            None => {}
        }

        // Skip callers that were cancelled or timed out. Such a caller may have sent a release
        // already, and resending its acquisition would set the lock again.
        for BatchedCommand { command, caller } in failed.members {
            if !caller.is_closed() {
                self.add_alone(&command, caller, batch_error.clone());
            }
        }
    }
}

impl Batch {
    /// Builds the batch's command: the keys of all members, the number of keys per member, the
    /// common arguments, and each member's own arguments.
    fn command(&self, is_loaded: bool) -> Command {
        let BatchScript {
            text,
            hash,
            has_key,
            is_own,
            ..
        } = self.script;
        let (name, script) = if is_loaded {
            ("EVALSHA", hash)
        } else {
            ("EVAL", text)
        };

        let bytes = self
            .members
            .iter()
            .map(|member| member.command.bytes())
            .sum();
        let count = (0..self.keys).filter(|index| has_key(*index)).count();
        let mut command = Command::with_capacity(name, bytes)
            .arg(script)
            .number((count * self.members.len()) as u64);

        let mut others = Vec::with_capacity(self.members.len());
        for member in &self.members {
            let mut arguments = member.command.of_script().1;
            pick(&mut command, arguments.by_ref().take(self.keys), has_key);
            others.push(arguments);
        }

        command = command.number(count as u64);
        if let Some(first) = others.first() {
            pick(&mut command, first.clone(), |index| !is_own(index));
        }
        for arguments in others {
            pick(&mut command, arguments, is_own);
        }

        command
    }
}

/// Appends to `command` each argument whose index satisfies `is_wanted`.
fn pick<'a>(
    command: &mut Command,
    arguments: impl Iterator<Item = &'a [u8]>,
    is_wanted: impl Fn(usize) -> bool,
) {
    for (index, argument) in arguments.enumerate() {
        if is_wanted(index) {
            command.push(argument);
        }
    }
}

impl Callers {
    /// Passes a reply to the callers that are still waiting for it. Returns the members to resend.
    pub(super) fn deliver(self, reply: Value) -> Retries {
        let mut failed = Retries::default();
        match (self, reply) {
            (Callers::One(caller, Some(error)), Value::Int(0)) => {
                let _ = caller.send(error);
            }
            (Callers::One(caller, _), reply) => {
                let _ = caller.send(reply);
            }
            (Callers::Batch(batch), Value::Array(replies))
                if replies.len() == batch.members.len() =>
            {
                for (member, reply) in batch.members.into_iter().zip(replies) {
                    if let Value::Nil = reply {
                        failed.members.push(member);
                    } else {
                        let _ = member.caller.send(reply);
                    }
                }
            }
            (Callers::Batch(batch), refusal) => {
                failed = Retries {
                    members: batch.members,
                    refusal: Some(refusal),
                    are_releases: batch.script.is_release,
                }
            }
        }
        failed
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::{Receiver, channel};

    use super::*;

    fn script(is_release: bool) -> &'static BatchScript {
        Box::leak(Box::new(BatchScript {
            text: "text".to_owned(),
            hash: "hash".to_owned(),
            is_release,
            has_key: |_| true,
            is_own: |index| index == 0,
        }))
    }

    fn add(queue: &mut Queue, script: Option<&'static BatchScript>, key: &str) -> Receiver<Value> {
        let (mut command, (caller, answer)) = (
            Command::new("EVALSHA")
                .arg("one")
                .number(1)
                .arg(key)
                .arg("v"),
            channel(),
        );
        command.batch = script;
        queue.add(&command, caller);
        answer
    }

    /// The arguments that are written next.
    fn written(queue: &mut Queue) -> String {
        queue.close_batches();
        let text = String::from_utf8(std::mem::take(&mut queue.unsent)).unwrap();
        text.lines()
            .filter(|line| !line.starts_with(['*', '$']))
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn only_a_release_overtakes_and_only_a_batch() {
        let (mut queue, acquire, release) =
            (Queue::default(), Some(script(false)), Some(script(true)));
        for (script, key) in [
            (acquire, "a"),
            (release, "b"),
            (acquire, "c"),
            (None, "d"),
            (release, "e"),
        ] {
            add(&mut queue, script, key);
        }
        assert_eq!(
            written(&mut queue),
            "EVALSHA one 1 b v EVAL text 2 a c 1 v v EVALSHA one 1 d v EVALSHA one 1 e v"
        );
    }

    #[test]
    fn releases_share_a_batch_across_a_plain_acquisition() {
        let (mut queue, release) = (Queue::default(), Some(script(true)));
        let mut set = Command::new("SET").arg("b");
        set.is_deferrable = true;
        let (caller, acquired) = channel();
        let first = add(&mut queue, release, "a");
        queue.add(&set, caller);
        let [second, other] = [(release, "c"), (None, "d")].map(|(s, key)| add(&mut queue, s, key));
        assert_eq!(
            written(&mut queue),
            "EVAL text 2 a c 1 v v SET b EVALSHA one 1 d v"
        );
        let released = Value::Array(vec![Value::Int(1), Value::Int(2)]);
        for reply in [released, Value::Int(3), Value::Int(4)] {
            queue.next_callers().unwrap().deliver(reply);
        }
        assert_eq!(
            [first, second, acquired, other].map(|mut reply| reply.try_recv().unwrap()),
            [1, 2, 3, 4].map(Value::Int)
        );
    }

    /// Otherwise a member would get another's ttl.
    #[test]
    fn members_share_a_batch_only_if_their_common_arguments_are_equal() {
        let (mut queue, script) = (Queue::default(), Some(script(false)));
        for (key, common) in [
            ("a", &["30"][..]),
            ("b", &["300"]),
            ("c", &[]),
            ("d", &["30", "1"]),
            ("e", &["30"]),
        ] {
            let command = Command::new("EVALSHA")
                .arg("one")
                .number(1)
                .arg(key)
                .arg("v");
            let mut command = common
                .iter()
                .fold(command, |command, argument| command.arg(argument));
            command.batch = script;
            queue.add(&command, channel().0);
        }
        let alone = "EVALSHA one 1 b v 300 EVALSHA one 1 c v EVALSHA one 1 d v 30 1";
        assert_eq!(
            written(&mut queue),
            format!("EVAL text 2 a e 1 30 v v {alone}")
        );
    }

    #[test]
    fn a_failed_member_is_repeated_unless_its_caller_has_gone() {
        let (mut queue, script) = (Queue::default(), Some(script(false)));
        let [mut answered, _failed, gone] = ["a", "b", "c"].map(|key| add(&mut queue, script, key));
        written(&mut queue);
        drop(gone);
        let failed = queue.next_callers().unwrap().deliver(Value::Array(vec![
            Value::Int(1),
            Value::Nil,
            Value::Nil,
        ]));
        queue.resend(failed);
        assert_eq!(
            (answered.try_recv(), written(&mut queue).as_str()),
            (Ok(Value::Int(1)), "EVALSHA one 1 b v")
        );
    }

    #[test]
    fn a_release_that_may_have_run_is_not_reported_as_lost() {
        let (mut queue, script) = (Queue::default(), Some(script(true)));
        let answers = ["a", "b"].map(|key| add(&mut queue, script, key));
        written(&mut queue);
        let error = redis::parse_redis_value(b"-ERR upstream\r\n").unwrap();
        let failed = queue.next_callers().unwrap().deliver(error.clone());
        queue.resend(failed);
        for freed in [0, 1] {
            queue.next_callers().unwrap().deliver(Value::Int(freed));
        }
        assert_eq!(
            answers.map(|mut answer| answer.try_recv().unwrap()),
            [error, Value::Int(1)]
        );
    }
}
