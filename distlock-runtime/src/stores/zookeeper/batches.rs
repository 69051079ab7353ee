//! Group commit. Concurrent writes share one multi, and so one round of the quorum. Lookups of
//! results share a multi, too.
//!
//! A multi is one transaction, whose operations run in their order. If one fails, its member gets
//! the error, and the others are sent again. The usual failure is a key that is held. So for a
//! while after one, a batch first looks up the znodes that it would create.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join, join_all};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;
use zookeeper_client::{
    Client, CreateOptions, Error, MultiReadResult, MultiWriteError, MultiWriteResult, MultiWriter,
    Stat,
};

use crate::clock::Time;
use crate::gauge::Gauge;
use crate::sync::Mutex;

/// With results of up to `SHORT_RESULT`, a batch stays far below the megabyte that a server takes.
const MAX_BATCH_LEN: usize = 32;

/// Up to this many lookups at once go by themselves. In a batch, one that finds its znode needs a
/// second request.
const MAX_LONE_LOOKUPS: usize = 8;

/// For how long a batch waits for the answer to the one before. On a slow server, it would
/// otherwise wait for a whole round trip.
const MAX_DELAY: Duration = Duration::from_millis(10);

/// For how long batches look before they write, after one has met a znode that it was to create.
const PRECHECK_TIME: Duration = Duration::from_secs(1);

pub(super) type WriteResult = Result<Vec<MultiWriteResult>, MultiWriteError>;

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
    unsent: Mutex<Batch>,
    turn: tokio::sync::Mutex<()>,
    lookups: Gauge,
    precheck_until: Mutex<Time>,
}

#[derive(Default)]
struct Batch {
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
    caller: oneshot::Sender<WriteResult>,
}

/// A member's caller. Once this is dropped, the write has been sent, or never will be. So it can't
/// follow the request that undoes it.
struct ReplyGuard<'a> {
    answer: oneshot::Receiver<WriteResult>,
    batches: &'a Batches,
}

impl Drop for ReplyGuard<'_> {
    fn drop(&mut self) {
        let _unsent = self.batches.unsent.lock();
        self.answer.close();
    }
}

impl Batches {
    pub(super) fn new(client: Client, runtime: Handle) -> Arc<Batches> {
        Arc::new(Batches {
            client,
            runtime,
            unsent: Mutex::default(),
            turn: ().into(),
            lookups: Gauge::default(),
            precheck_until: Mutex::default(),
        })
    }

    pub(super) async fn write_alone(&self, operations: &[Operation]) -> WriteResult {
        multi(&self.client, operations.iter())?.commit().await
    }

    /// Members of a batch have the same zxid. So this isn't for a write from which two holders of
    /// one key would get their fencing tokens.
    pub(super) async fn write_in_batch(
        self: &Arc<Self>,
        operations: Vec<Operation>,
    ) -> WriteResult {
        let (sender, answer) = oneshot::channel();
        let mut caller = ReplyGuard {
            answer,
            batches: self,
        };
        self.enqueue(|unsent| {
            unsent.writes.push(Member {
                operations,
                caller: sender,
            });
        });
        let Ok(written) = (&mut caller.answer).await else {
            return pending().await;
        };
        written
    }

    /// Looks up a znode that is usually missing.
    pub(super) async fn look_up(self: &Arc<Self>, path: &str) -> Result<Option<Stat>, Error> {
        let _counted = self.lookups.count();
        if self.lookups.get() > MAX_LONE_LOOKUPS {
            let (is_missing, answer) = oneshot::channel();
            self.enqueue(|unsent| {
                unsent.lookups.push(Lookup {
                    path: path.to_owned(),
                    is_missing,
                });
            });
            if answer.await.is_ok() {
                return Ok(None);
            }
        }
        self.client.check_stat(path).await
    }

    /// If the connection ends, no answer may come. The caller has to watch for that.
    fn enqueue(self: &Arc<Self>, add: impl FnOnce(&mut Batch)) {
        let mut unsent = self.unsent.lock();
        let is_first = unsent.writes.is_empty() && unsent.lookups.is_empty();
        add(&mut unsent);
        drop(unsent);
        if is_first {
            self.runtime.spawn(self.clone().send());
        }
    }

    /// This also repeats the writes that were rolled back. So a release goes through although its
    /// caller's runtime is blocked.
    async fn send(self: Arc<Self>) {
        let _turn = timeout(MAX_DELAY, self.turn.lock()).await;
        let Batch {
            mut writes,
            lookups,
        } = std::mem::take(&mut *self.unsent.lock());
        // The lookups go first, since a server answers a read only after the writes before it.
        let lookups = self.send_lookups(lookups);
        let writing = async {
            // Most failures concern one member. A missing folder fails them all, so in the end they
            // go alone.
            for size in [MAX_BATCH_LEN, MAX_BATCH_LEN, 1] {
                if writes.len() > 1 && Time::now() < *self.precheck_until.lock() {
                    writes = self.refuse_existing(writes).await;
                }
                let sent = {
                    let _unsent = self.unsent.lock();
                    self.send_writes(writes, size)
                };
                writes = sent.await.into_iter().flatten().collect();
            }
        };
        join(lookups, writing).await;
    }

    /// Answers each member whose first operation would create a znode that exists, and returns the
    /// others.
    async fn refuse_existing(&self, members: Vec<Member>) -> Vec<Member> {
        let mut creators = Vec::new();
        let mut others = Vec::new();
        for member in members {
            match member.operations.first() {
                Some(Operation::Create(path, ..)) => creators.push((path.clone(), member)),
                _ => others.push(member),
            }
        }
        let exists = self.exists(creators.iter().map(|(path, _)| path)).await;
        for ((_, member), exists) in creators.into_iter().zip(exists) {
            if exists == Some(true) {
                self.fail(member, 0, Error::NodeExists);
            } else {
                others.push(member);
            }
        }
        others
    }

    fn fail(&self, member: Member, index: usize, source: Error) {
        if index == 0 && source == Error::NodeExists {
            *self.precheck_until.lock() = Time::after(PRECHECK_TIME);
        }
        // The caller may have gone.
        let _ = member
            .caller
            .send(Err(MultiWriteError::OperationFailed { index, source }));
    }

    fn send_lookups(&self, lookups: Vec<Lookup>) -> impl Future<Output = ()> {
        self.exists(lookups.iter().map(|lookup| &lookup.path))
            .map(|exists| {
                for (lookup, exists) in lookups.into_iter().zip(exists) {
                    if exists == Some(false) {
                        let _ = lookup.is_missing.send(());
                    }
                }
            })
    }

    /// Sends the requests before it returns. The future tells whether each znode exists, if that is
    /// known.
    ///
    /// A multi can't ask for a stat alone, and the data may be long. So this asks for the children.
    fn exists<'a>(
        &self,
        paths: impl Iterator<Item = &'a String>,
    ) -> BoxFuture<'_, Vec<Option<bool>>> {
        let ask = |paths: Vec<&String>| {
            let mut reader = self.client.new_multi_reader();
            let count = paths.len();
            let sent = paths
                .iter()
                .try_for_each(|path| reader.add_get_children(path))
                .map(|()| reader.commit());
            async move {
                let answers = async { sent?.await }.await.unwrap_or_default();
                let exists = |index| match answers.get(index)? {
                    MultiReadResult::Error { err } => (*err == Error::NoNode).then_some(false),
                    _ => Some(true),
                };
                (0..count).map(exists).collect::<Vec<_>>()
            }
        };
        join_all(chunks(paths, MAX_BATCH_LEN).map(ask))
            .map(|answers| answers.concat())
            .boxed()
    }

    /// Sends the requests before it returns. The future hands out the answers, and returns the
    /// members that were rolled back.
    fn send_writes(
        &self,
        members: Vec<Member>,
        size: usize,
    ) -> impl Future<Output = Vec<Vec<Member>>> {
        let wanted = members
            .into_iter()
            .filter(|member| !member.caller.is_closed());
        join_all(chunks(wanted, size).map(|batch| {
            let operations = batch.iter().flat_map(|member| &member.operations);
            let sent = multi(&self.client, operations).map(|mut writer| writer.commit());
            async move {
                if sent.is_err() && batch.len() > 1 {
                    return batch;
                }
                self.deliver(batch, async { sent?.await }.await)
            }
        }))
    }

    fn deliver(&self, mut batch: Vec<Member>, written: WriteResult) -> Vec<Member> {
        if let Err(MultiWriteError::OperationFailed { index, source }) = &written
            && batch.len() > 1
        {
            let operations = |(position, member): (usize, &Member)| {
                (0..member.operations.len()).map(move |own| (position, own))
            };
            let failed = batch.iter().enumerate().flat_map(operations).nth(*index);
            if let Some((position, own)) = failed {
                self.fail(batch.remove(position), own, source.clone());
            }
            return batch;
        }
        let mut written = written.map(Vec::into_iter);
        for Member { operations, caller } in batch {
            let own = written
                .as_mut()
                .map(|answers| answers.take(operations.len()).collect());
            let _ = caller.send(own.map_err(|error| error.clone()));
        }
        Vec::new()
    }
}

fn chunks<T>(mut members: impl Iterator<Item = T>, size: usize) -> impl Iterator<Item = Vec<T>> {
    std::iter::from_fn(move || {
        Some(members.by_ref().take(size).collect::<Vec<_>>()).filter(|batch| !batch.is_empty())
    })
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
