//! The callers that wait for replicas over one connection. They ask together: a server answers the
//! `WAIT`s of a connection one after the other, each after a round trip to the replicas. If each
//! caller sent its own, many callers would run out of time.

use std::sync::{Arc, Weak};

use crate::stores::Result;
use crate::stores::redis::protocol::command::Command;
use crate::stores::redis::protocol::scripts::Script;
use crate::sync::Mutex;

/// The callers whose locks are to be confirmed over one connection.
#[derive(Default)]
pub(crate) struct AckBatch {
    /// The caller that has the turn asks for all callers in the batch. The others wait for the
    /// turn, and find their answers when they get it. So nobody depends on the caller that asks: if
    /// it is dropped, the next one asks for all again.
    pub(crate) leader: tokio::sync::Mutex<()>,
    waiting: Mutex<Vec<Weak<Member>>>,
}

/// The script that renews a lock, and the command.
pub(crate) type Renewal = (&'static Script, Command);

/// One caller.
pub(crate) struct Member {
    pub(crate) renewals: Vec<Renewal>,
    result: Mutex<Option<Result<()>>>,
}

impl AckBatch {
    /// Adds a caller, until the result is dropped.
    pub(crate) fn join(&self, renewals: Vec<Renewal>) -> Arc<Member> {
        let member = Arc::new(Member {
            renewals,
            result: Mutex::default(),
        });
        let mut waiting = self.waiting.lock();
        waiting.retain(|other| other.strong_count() > 0);
        waiting.push(Arc::downgrade(&member));
        member
    }

    /// All callers in the batch. Drop them before the turn, since they stay in the batch until
    /// then.
    pub(crate) fn members(&self) -> Vec<Arc<Member>> {
        self.waiting
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .collect()
    }
}

impl Member {
    pub(crate) fn settle(&self, result: Result<()>) {
        *self.result.lock() = Some(result);
    }

    /// The answer, if another caller has asked.
    pub(crate) fn take_result(&self) -> Option<Result<()>> {
        self.result.lock().take()
    }
}
