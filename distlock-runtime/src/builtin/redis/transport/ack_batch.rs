//! Lets callers that are waiting for replicas on the same connection share one `WAIT`.
//!
//! A server handles a connection's `WAIT`s one at a time, and each needs a round trip to the
//! replicas. If every caller sent its own, many would time out. `operations/replicas.rs` describes
//! the steps for locks, and `operations/confirmation.rs` those for marks.

use std::sync::Arc;

use redis::Value;
use tokio::sync::oneshot;

use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::builtin::Result;
use crate::builtin::redis::protocol::command::Command;
use crate::builtin::redis::protocol::scripts::Source;

/// The callers whose writes are to be confirmed over one connection. The list exists for as long as its
/// [`AckSender`] does.
#[derive(Default)]
pub(crate) struct AckBatch(Arc<Mutex<Option<Vec<AckWaiter>>>>);

/// A script, and the command that runs it.
pub(crate) type ScriptCall = (&'static Source, Command);

/// One member of the batch: a caller that waits for the replicas to confirm its writes.
pub(crate) struct AckWaiter {
    pub(crate) scripts: Vec<ScriptCall>,
    /// When the caller stops waiting.
    pub(crate) deadline: Time,
    /// Receives the reply to the first script, once that reply can be relied on.
    pub(crate) reply: oneshot::Sender<Result<Value>>,
}

/// The duty to send a connection's batches. If it is dropped early, the waiting members fail, and the
/// next member receives a new sender.
pub(crate) struct AckSender(Option<AckBatch>);

impl AckBatch {
    /// Adds a member. If nothing is sending batches, returns a sender, which must be given to a task.
    #[must_use]
    pub(crate) fn join(&self, member: AckWaiter) -> Option<AckSender> {
        let mut waiting = self.0.lock();
        let has_sender = waiting.is_some();
        waiting.get_or_insert_default().push(member);
        (!has_sender).then(|| AckSender(Some(AckBatch(self.0.clone()))))
    }
}

impl AckSender {
    /// Returns the members of the next batch, which are the `unconfirmed` ones and those that have
    /// joined since. Returns `None`, and gives up the duty, if no caller is waiting.
    pub(crate) fn next_batch(&mut self, mut unconfirmed: Vec<AckWaiter>) -> Option<Vec<AckWaiter>> {
        loop {
            let mut waiting = self.0.as_ref()?.0.lock();
            unconfirmed.append(waiting.as_mut()?);
            if unconfirmed.is_empty() {
                *waiting = None;
                drop(waiting);
                self.0 = None;
                return None;
            }

            // Dropping a member wakes its caller, so do that after unlocking the mutex.
            drop(waiting);
            let now = Time::now();
            unconfirmed.retain(|member| now < member.deadline && !member.reply.is_closed());
            if !unconfirmed.is_empty() {
                return Some(unconfirmed);
            }
        }
    }
}

impl Drop for AckSender {
    fn drop(&mut self) {
        let members = self.0.as_ref().and_then(|batch| batch.0.lock().take());
        drop(members);
    }
}

impl AckWaiter {
    pub(crate) fn complete(self, result: Result<Value>) {
        // The caller may have been cancelled while its batch was in flight.
        let _ = self.reply.send(result);
    }
}
