//! Group commit. Concurrent writes share one multi, and so one round of the quorum. Lookups of results share a multi, too.
//!
//! A multi is one transaction, whose operations run in their order. If one fails, each member of the batch is sent again by itself.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;
use zookeeper_client::{
    Client, CreateOptions, Error, MultiReadResult, MultiWriteError, MultiWriteResult, MultiWriter, Stat,
};

use crate::gauge::Gauge;
use crate::sync::Mutex;

/// With results of up to `SHORT_RESULT`, a batch stays far below the megabyte that a server takes.
const MOST_MEMBERS: usize = 32;

/// Up to this many lookups at once go by themselves. In a batch, one that finds its znode needs a second request.
const FEW_LOOKUPS: usize = 8;

/// For how long a batch waits for the answer to the one before. On a slow server, it would otherwise wait for a whole round trip.
const PATIENCE: Duration = Duration::from_millis(10);

pub(super) type Written = Result<Vec<MultiWriteResult>, MultiWriteError>;

pub(super) enum Operation {
    Create(String, Vec<u8>, CreateOptions<'static>),
    SetData(String, Vec<u8>, Option<i32>),
    Delete(String, Option<i32>),
}

pub(super) struct Batches {
    client: Client,
    /// That of the connection's thread.
    runtime: Handle,
    /// Unless it is empty, a task is about to send it.
    unsent: Mutex<Unsent>,
    turn: tokio::sync::Mutex<()>,
    lookups: Gauge,
}

#[derive(Default)]
struct Unsent {
    writes: Vec<Member>,
    lookups: Vec<Lookup>,
}

struct Lookup {
    path: String,
    /// It is dropped unless the znode is known to be missing.
    is_missing: oneshot::Sender<()>,
}

struct Member {
    operations: Vec<Operation>,
    caller: oneshot::Sender<Written>,
}

/// A member's caller. Once this is dropped, the write has been sent, or never will be. So it can't follow the request that undoes it.
struct Caller<'a> {
    answer: oneshot::Receiver<Written>,
    batches: &'a Batches,
}

impl Drop for Caller<'_> {
    fn drop(&mut self) {
        let _unsent = self.batches.unsent.lock();
        self.answer.close();
    }
}

impl Batches {
    pub(super) fn new(client: Client, runtime: Handle) -> Arc<Batches> {
        let (unsent, turn, lookups) = Default::default();
        Arc::new(Batches { client, runtime, unsent, turn, lookups })
    }

    pub(super) async fn write_alone(&self, operations: &[Operation]) -> Written {
        multi(&self.client, operations.iter())?.commit().await
    }

    /// Members of a batch have the same zxid. So this isn't for a write from which two holders of one key would get their fencing tokens.
    pub(super) async fn write_in_batch(self: &Arc<Self>, operations: Vec<Operation>) -> Written {
        let (sender, answer) = oneshot::channel();
        let mut caller = Caller { answer, batches: self };
        self.enqueue(|unsent| unsent.writes.push(Member { operations, caller: sender }));
        let Ok(written) = (&mut caller.answer).await else { return pending().await };
        written
    }

    /// Looks up a znode that is usually missing.
    pub(super) async fn look_up(self: &Arc<Self>, path: &str) -> Result<Option<Stat>, Error> {
        let _counted = self.lookups.count();
        if self.lookups.get() > FEW_LOOKUPS {
            let (is_missing, answer) = oneshot::channel();
            self.enqueue(|unsent| unsent.lookups.push(Lookup { path: path.to_owned(), is_missing }));
            if answer.await.is_ok() {
                return Ok(None);
            }
        }
        self.client.check_stat(path).await
    }

    /// If the connection ends, no answer may come. The caller has to watch for that.
    fn enqueue(self: &Arc<Self>, add: impl FnOnce(&mut Unsent)) {
        let mut unsent = self.unsent.lock();
        let is_first = unsent.writes.is_empty() && unsent.lookups.is_empty();
        add(&mut unsent);
        drop(unsent);
        if is_first {
            self.runtime.spawn(self.clone().send());
        }
    }

    /// This also repeats the writes that were rolled back. So a release goes through although its caller's runtime is blocked.
    async fn send(self: Arc<Self>) {
        let _turn = timeout(PATIENCE, self.turn.lock()).await;
        let sent = {
            let mut unsent = self.unsent.lock();
            let Unsent { writes, lookups } = std::mem::take(&mut *unsent);
            // The lookups go first, since a server answers a read only after the writes before it.
            let lookups =
                chunks(lookups.into_iter(), MOST_MEMBERS).filter_map(|batch| send_lookups(&self.client, batch));
            join(join_all(lookups), send_writes(&self.client, writes, MOST_MEMBERS))
        };
        let rolled_back = sent.await.1.into_iter().flatten().collect();
        let sent_again = {
            let _unsent = self.unsent.lock();
            send_writes(&self.client, rolled_back, 1)
        };
        sent_again.await;
    }
}

fn chunks<T>(mut members: impl Iterator<Item = T>, size: usize) -> impl Iterator<Item = Vec<T>> {
    std::iter::from_fn(move || Some(members.by_ref().take(size).collect::<Vec<_>>()).filter(|batch| !batch.is_empty()))
}

/// A multi can't ask for a stat alone, and the data may be long. So this asks for the children.
fn send_lookups(client: &Client, lookups: Vec<Lookup>) -> Option<impl Future<Output = ()>> {
    let mut reader = client.new_multi_reader();
    lookups.iter().try_for_each(|lookup| reader.add_get_children(&lookup.path)).ok()?;
    let sent = reader.commit();
    Some(async move {
        for (lookup, answer) in lookups.into_iter().zip(sent.await.unwrap_or_default()) {
            if matches!(answer, MultiReadResult::Error { err: Error::NoNode }) {
                let _ = lookup.is_missing.send(());
            }
        }
    })
}

/// The requests are sent before this returns. The future hands out the answers, and returns the members of each batch that was rolled back.
fn send_writes(client: &Client, members: Vec<Member>, size: usize) -> impl Future<Output = Vec<Vec<Member>>> {
    let wanted = members.into_iter().filter(|member| !member.caller.is_closed());
    join_all(chunks(wanted, size).map(|batch| {
        let operations = batch.iter().flat_map(|member| &member.operations);
        let sent = multi(client, operations).map(|mut writer| writer.commit());
        async move {
            let is_invalid = sent.is_err();
            let mut written = async { sent?.await }.await.map(Vec::into_iter);
            if batch.len() > 1 && (is_invalid || matches!(written, Err(MultiWriteError::OperationFailed { .. }))) {
                return batch;
            }
            for Member { operations, caller } in batch {
                let own = written.as_mut().map(|answers| answers.take(operations.len()).collect());
                // The caller may have gone.
                let _ = caller.send(own.map_err(|error| error.clone()));
            }
            Vec::new()
        }
    }))
}

fn multi<'a, 'b>(
    client: &'a Client,
    operations: impl Iterator<Item = &'b Operation>,
) -> Result<MultiWriter<'a>, Error> {
    let mut writer = client.new_multi_writer();
    for operation in operations {
        match operation {
            Operation::Create(path, data, options) => writer.add_create(path, data, options),
            Operation::SetData(path, data, version) => writer.add_set_data(path, data, *version),
            Operation::Delete(path, version) => writer.add_delete(path, *version),
        }?;
    }
    Ok(writer)
}
