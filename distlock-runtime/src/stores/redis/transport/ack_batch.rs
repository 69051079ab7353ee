//! The callers that wait for replicas over one connection. They ask together: a server answers the `WAIT`s of a connection one after the
//! other, each after a round trip to the replicas. If each caller sent its own, many callers would run out of time.

use std::sync::Arc;

use crate::store::StoreError;
use crate::stores::redis::protocol::command::Command;
use crate::stores::redis::protocol::scripts::Script;
use crate::sync::Mutex;

/// The callers whose locks are to be confirmed over one connection.
#[derive(Default)]
pub(crate) struct AckBatch {
    /// The caller that has the turn asks for all callers in the batch. The others wait for the turn, and find their answers when they get
    /// it. So nobody depends on the caller that asks: if it is dropped, the next one asks for all again.
    pub(crate) turn: tokio::sync::Mutex<()>,
    waiting: Mutex<Vec<Arc<Asker>>>,
}

/// The script that renews a lock, and the command.
pub(crate) type Renewal = (&'static Script, Command);

/// One caller.
pub(crate) struct Asker {
    pub(crate) renewals: Vec<Renewal>,
    answer: Mutex<Option<Confirmed>>,
}

pub(crate) type Confirmed = Result<(), StoreError>;

/// A caller's place in a batch, until it is dropped.
pub(crate) struct Place<'a> {
    batch: &'a AckBatch,
    asker: Arc<Asker>,
}

impl AckBatch {
    pub(crate) fn join(&self, renewals: Vec<Renewal>) -> Place<'_> {
        let asker = Arc::new(Asker { renewals, answer: Mutex::default() });
        self.waiting.lock().push(asker.clone());
        Place { batch: self, asker }
    }

    /// All callers in the batch.
    pub(crate) fn askers(&self) -> Vec<Arc<Asker>> {
        self.waiting.lock().clone()
    }
}

impl Asker {
    pub(crate) fn settle(&self, answer: Confirmed) {
        *self.answer.lock() = Some(answer);
    }
}

impl Place<'_> {
    /// The answer, if another caller has asked.
    pub(crate) fn answer(&self) -> Option<Confirmed> {
        self.asker.answer.lock().take()
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut waiting = self.batch.waiting.lock();
        waiting.retain(|other| !Arc::ptr_eq(other, &self.asker));
    }
}
