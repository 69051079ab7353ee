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
    pub(crate) turn: tokio::sync::Mutex<()>,
    waiting: Mutex<Vec<Weak<Asker>>>,
}

/// The script that renews a lock, and the command.
pub(crate) type Renewal = (&'static Script, Command);

/// One caller.
pub(crate) struct Asker {
    pub(crate) renewals: Vec<Renewal>,
    answer: Mutex<Option<Result<()>>>,
}

impl AckBatch {
    /// Adds a caller, until the result is dropped.
    pub(crate) fn join(&self, renewals: Vec<Renewal>) -> Arc<Asker> {
        let asker = Arc::new(Asker {
            renewals,
            answer: Mutex::default(),
        });
        let mut waiting = self.waiting.lock();
        waiting.retain(|other| other.strong_count() > 0);
        waiting.push(Arc::downgrade(&asker));
        asker
    }

    /// All callers in the batch. Drop them before the turn, since they stay in the batch until
    /// then.
    pub(crate) fn askers(&self) -> Vec<Arc<Asker>> {
        self.waiting
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .collect()
    }
}

impl Asker {
    pub(crate) fn settle(&self, answer: Result<()>) {
        *self.answer.lock() = Some(answer);
    }

    /// The answer, if another caller has asked.
    pub(crate) fn answer(&self) -> Option<Result<()>> {
        self.answer.lock().take()
    }
}
