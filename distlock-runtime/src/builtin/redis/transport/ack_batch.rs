//! Lets callers that are waiting for replicas on the same connection share one `WAIT`.
//!
//! A server handles a connection's `WAIT`s one at a time, and each needs a round trip to the
//! replicas. If every caller sent its own, many would time out. `operations/replicas.rs` describes
//! the steps.

use std::sync::{Arc, Weak};

use crate::base::sync::Mutex;
use crate::builtin::Result;
use crate::builtin::redis::protocol::command::Command;
use crate::builtin::redis::protocol::scripts::Script;

/// The callers whose locks are to be confirmed over one connection.
#[derive(Default)]
pub(crate) struct AckBatch {
    /// Held by the leader, which is the member that sends the batch. The other members wait for
    /// this mutex, and their results are usually ready by the time they acquire it. If the leader
    /// is cancelled, the next leader sends the batch again.
    pub(crate) leader: tokio::sync::Mutex<()>,
    /// The members. The references are weak, so a cancelled caller leaves the batch.
    waiting: Mutex<Vec<Weak<AckWaiter>>>,
}

/// The script that renews a lock, and the command that runs it.
pub(crate) type Renewal = (&'static Script, Command);

/// One member of the batch: a caller that waits for the replicas to confirm its locks.
pub(crate) struct AckWaiter {
    pub(crate) renewals: Vec<Renewal>,
    /// The outcome for this caller, stored by whichever caller sends the batch.
    result: Mutex<Option<Result<()>>>,
}

impl AckBatch {
    /// Adds a member, which stays in the batch until the returned `Arc` is dropped.
    pub(crate) fn join(&self, renewals: Vec<Renewal>) -> Arc<AckWaiter> {
        let member = Arc::new(AckWaiter {
            renewals,
            result: Mutex::default(),
        });

        let mut waiting = self.waiting.lock();
        waiting.retain(|other| other.strong_count() > 0);
        waiting.push(Arc::downgrade(&member));
        member
    }

    /// Returns all members. Drop the returned references before unlocking `leader`, or members
    /// whose callers have left will remain in the next batch.
    pub(crate) fn members(&self) -> Vec<Arc<AckWaiter>> {
        self.waiting
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .collect()
    }
}

impl AckWaiter {
    /// Stores the member's result.
    pub(crate) fn complete(&self, result: Result<()>) {
        *self.result.lock() = Some(result);
    }

    /// Takes the result, if a leader has stored one.
    pub(crate) fn take_result(&self) -> Option<Result<()>> {
        self.result.lock().take()
    }
}
