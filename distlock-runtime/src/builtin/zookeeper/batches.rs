//! Merges concurrent writes into one multi, so that they share a quorum round (group commit).
//!
//! A *multi* is ZooKeeper's transaction, and each caller's write is one *member* of it. Result
//! lookups share a read-only multi in the same way.
//!
//! Callers add their requests to the next [`Batch`]. The caller that finds the batch empty spawns a
//! `send` task on the connection's thread, which runs these steps:
//!
//! 1. Wait for the previous batch to finish, for at most [`MAX_DELAY`]. More callers can join in
//!    the meantime. There is no wait if the connection is idle.
//! 2. Take the batch and send its lookups.
//! 3. Drop the writes whose callers are gone, and send the rest in multis of up to
//!    [`MAX_BATCH_LEN`] members.
//! 4. If an operation fails, return the error to its member. A multi is atomic, so the other
//!    members were rolled back. Resend them together once more, and after that individually.
//!
//! The most common failure is an attempt to create the znode of a key that is already held. For
//! [`PRECHECK_TIME`] after such a failure, step 3 first looks up the znodes to be created, and
//! fails the members whose znode already exists.
//!
//! # Invariants
//!
//! - Whenever the next batch isn't empty, a `send` task is pending.
//! - Once a caller has dropped its future, its write either has already been passed to the client
//!   or never will be. This holds because step 3 checks for the caller and passes the write on
//!   while holding the mutex that [`ReplyGuard`] locks on drop. A session's requests run in order,
//!   so a write can't be applied after the release that undoes it.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;
use zookeeper_client::{
    Client, CreateOptions, Error, MultiReadResult, MultiWriteError, MultiWriteResult, MultiWriter,
    Stat,
};

use crate::base::clock::Time;
use crate::base::erased::{boxed, join_all};
use crate::base::gauge::Gauge;
use crate::base::sync::Mutex;

/// The maximum number of members or lookups in one multi. Batched results are at most
/// `SHORT_RESULT` bytes each, so a multi stays far below the server's limit of one megabyte.
const MAX_BATCH_LEN: usize = 32;

/// How many concurrent lookups are sent individually before batching starts. Batching isn't always
/// better, because a batched lookup needs a second request if its znode exists.
const MAX_LONE_LOOKUPS: usize = 8;

/// The longest time that a batch waits for the previous one. On a slow server, it would otherwise
/// wait for a whole round trip.
const MAX_DELAY: Duration = Duration::from_millis(10);

/// How long batches look up their znodes before creating them, after a creation has failed because
/// its znode already existed.
const PRECHECK_TIME: Duration = Duration::from_secs(1);

/// The replies to one caller's operations. An error's index is relative to that caller's
/// operations.
pub(super) type WriteResult = Result<Vec<MultiWriteResult>, MultiWriteError>;

/// One operation of a multi. The first field is the path, and a `Vec<u8>` is the data to write. An
/// `i32` is the version that the znode must have.
pub(super) enum Operation {
    Create(String, Vec<u8>, CreateOptions<'static>),
    SetData(String, Vec<u8>, Option<i32>),
    Delete(String, Option<i32>),
    Check(String, i32),
}

/// The batcher of one connection.
pub(super) struct Batches {
    client: Client,
    /// The runtime that drives the connection.
    runtime: Handle,
    /// The next batch.
    unsent: Mutex<Batch>,
    /// Held by a `send` task while its batch is in flight, to make the next batch wait.
    turn: tokio::sync::Mutex<()>,
    /// Counts the lookups in progress, batched or not.
    lookups: Gauge,
    /// Until this time, batches check whether their znodes exist before creating them. See
    /// [`PRECHECK_TIME`].
    precheck_until: Mutex<Time>,
}

/// The requests that one `send` task takes.
#[derive(Default)]
struct Batch {
    writes: Vec<PendingWrite>,
    lookups: Vec<Lookup>,
}

/// A batched check of whether a znode is missing.
struct Lookup {
    path: String,
    /// Signaled if the znode is missing. Dropped instead if the znode exists or the lookup fails.
    is_missing: oneshot::Sender<()>,
}

/// One caller's write that waits for its reply. It is sent as one member of a multi.
struct PendingWrite {
    operations: Vec<Operation>,
    caller: oneshot::Sender<WriteResult>,
}

/// Receives the reply to a batched write. Dropping the guard cancels the write if it hasn't been
/// sent.
struct ReplyGuard<'a> {
    answer: oneshot::Receiver<WriteResult>,
    batches: &'a Batches,
}

impl Drop for ReplyGuard<'_> {
    fn drop(&mut self) {
        // A `send` task may have seen this channel open and be passing the write to the client.
        // Lock the mutex to wait until the task has done so.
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

    /// Sends operations as a multi of their own.
    pub(super) async fn write_alone(&self, operations: &[Operation]) -> WriteResult {
        multi(&self.client, operations.iter())?.commit().await
    }

    /// Sends operations as a member of the next batch.
    ///
    /// Don't use this for a write whose zxid becomes a fencing token. All members of a multi share
    /// one zxid, so two holders of the same key could receive the same token.
    ///
    /// This method may never return if the connection closes, so the caller must also watch the
    /// connection.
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
            unsent.writes.push(PendingWrite {
                operations,
                caller: sender,
            });
        });

        let Ok(written) = (&mut caller.answer).await else {
            // The connection's runtime has shut down and dropped the `send` task.
            return pending().await;
        };
        written
    }

    /// Returns the stat of a znode that is usually missing. Under load, the lookup is batched.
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

    /// Adds a request to the next batch, and spawns the `send` task if the batch was empty.
    fn enqueue(self: &Arc<Self>, add: impl FnOnce(&mut Batch)) {
        let mut unsent = self.unsent.lock();
        let is_first = unsent.writes.is_empty() && unsent.lookups.is_empty();
        add(&mut unsent);
        drop(unsent);

        if is_first {
            self.runtime.spawn(self.clone().send());
        }
    }

    /// Sends the next batch, and retries the members that were rolled back. The retries run in this
    /// task, so a release completes even if its caller's runtime is blocked.
    async fn send(self: Arc<Self>) {
        let _turn = timeout(MAX_DELAY, self.turn.lock()).await;
        let Batch {
            mut writes,
            lookups,
        } = std::mem::take(&mut *self.unsent.lock());

        // Send the lookups first so that the writes don't delay them. A server answers a read only
        // after it has finished the session's earlier writes.
        let lookups = self.send_lookups(lookups);
        let writing = async {
            // Most failures affect only one member, but a missing folder makes every member fail.
            // The last round therefore sends the members individually, so that each receives its
            // own reply.
            for size in [MAX_BATCH_LEN, MAX_BATCH_LEN, 1] {
                if writes.len() > 1 && Time::now() < *self.precheck_until.lock() {
                    writes = self.refuse_existing(writes).await;
                }

                let sent = {
                    // `send_writes` checks that each caller is still waiting, and then sends its
                    // write. Hold the mutex so that a caller can't cancel between those two steps.
                    // See `ReplyGuard`.
                    let _unsent = self.unsent.lock();
                    self.send_writes(writes, size)
                };
                writes = sent.await.into_iter().flatten().collect();
            }
        };

        join(lookups, writing).await;
    }

    /// Rejects each write whose first operation would create a znode that already exists. Returns
    /// the remaining writes.
    async fn refuse_existing(&self, members: Vec<PendingWrite>) -> Vec<PendingWrite> {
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

    /// Tells a write's caller that the operation at `index` failed. If the first operation failed
    /// with `NodeExists`, batches check for existing znodes before writing for the next
    /// `PRECHECK_TIME`.
    fn fail(&self, member: PendingWrite, index: usize, source: Error) {
        if index == 0 && source == Error::NodeExists {
            *self.precheck_until.lock() = Time::after(PRECHECK_TIME);
        }

        // Ignore a failed send, which only means that the caller is gone.
        let _ = member
            .caller
            .send(Err(MultiWriteError::OperationFailed { index, source }));
    }

    /// Sends the lookups immediately. The returned future delivers their replies.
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

    /// Sends read-only multis immediately. The returned future reports whether each znode exists,
    /// or `None` after an error.
    ///
    /// This lists each znode's children, because a multi can't request only a stat, and the znode's
    /// data may be large.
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

        boxed(join_all(chunks(paths, MAX_BATCH_LEN).map(ask)).map(|answers| answers.concat()))
    }

    /// Immediately sends multis of up to `size` members. The returned future delivers the replies,
    /// and resolves to the members that must be resent.
    fn send_writes(
        &self,
        members: Vec<PendingWrite>,
        size: usize,
    ) -> impl Future<Output = Vec<Vec<PendingWrite>>> {
        let wanted = members
            .into_iter()
            .filter(|member| !member.caller.is_closed());

        join_all(chunks(wanted, size).map(|batch| {
            let operations = batch.iter().flat_map(|member| &member.operations);
            // The client queues a request when `commit` is called, not when its future is polled.
            let sent = multi(&self.client, operations).map(|mut writer| writer.commit());
            async move {
                // If the client rejected an operation, return the whole batch for a retry. The last
                // round of `send` sends the members individually, so only the faulty member fails.
                if sent.is_err() && batch.len() > 1 {
                    return batch;
                }
                self.deliver(batch, async { sent?.await }.await)
            }
        }))
    }

    /// Delivers the outcome of a multi to its members. Returns those that were rolled back because
    /// of another member's failure.
    fn deliver(&self, mut batch: Vec<PendingWrite>, written: WriteResult) -> Vec<PendingWrite> {
        if let Err(MultiWriteError::OperationFailed { index, source }) = &written
            && batch.len() > 1
        {
            // Map the index within the multi to a member, and to an index within that member.
            let operations = |(position, member): (usize, &PendingWrite)| {
                (0..member.operations.len()).map(move |own| (position, own))
            };
            let failed = batch.iter().enumerate().flat_map(operations).nth(*index);
            if let Some((position, own)) = failed {
                self.fail(batch.remove(position), own, source.clone());
            }
            return batch;
        }

        let mut written = written.map(Vec::into_iter);
        for PendingWrite { operations, caller } in batch {
            let own = written
                .as_mut()
                .map(|answers| answers.take(operations.len()).collect());
            // Ignore a failed send, which only means that the caller is gone.
            let _ = caller.send(own.map_err(|error| error.clone()));
        }
        Vec::new()
    }
}

/// Splits an iterator into vectors of up to `size` items.
fn chunks<T>(mut members: impl Iterator<Item = T>, size: usize) -> impl Iterator<Item = Vec<T>> {
    std::iter::from_fn(move || {
        Some(members.by_ref().take(size).collect::<Vec<_>>()).filter(|batch| !batch.is_empty())
    })
}

/// Builds a multi. Fails if the client rejects an operation.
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
            Operation::Check(path, version) => writer.add_check_version(path, *version),
        }?;
    }
    Ok(writer)
}
