//! Implements [`Service`] for ZooKeeper by adding timeouts and session checks to the requests of
//! [`Session`].
//!
//! An ephemeral node is deleted when its session ends, regardless of its ttl. A write that starts
//! or renews a lease is therefore accepted only if the session is guaranteed to outlive that lease
//! (see [`Call::write`]).

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};
use tracing::debug;
use zookeeper_client::{AddWatchMode, Client, CreateMode, Error, EventType};

use super::connect::Ensemble;
use super::errors::explain;
use super::liveness::MARGIN;
use super::nodes::Follower;
use super::operator;
use super::session::Session;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::base::task;
use crate::builtin::Result;
use crate::builtin::coordination::{
    Base, Entry, EntryState, First, Listed, Node, Page, Replaced, Service, StoredBase, View,
};
use crate::builtin::downloads::Downloads;
use crate::builtin::net::link::{Connection, Link, Task};
use crate::builtin::sweeping::{Sweeping, WRITES_PER_PAGE};
use crate::store::{Finding, Lock, Replacement, SavedResult, StoreError, Unsupported};

/// The maximum total length of a session's paths. Ending a session is a single transaction that
/// contains all of its paths. If that exceeds 1 MB, the servers can't read their own log.
const MAX_SESSION_BYTES: usize = 512 << 10;

/// The limit on the data of one znode. A longer request makes the server close the connection.
const MAX_RECORD_BYTES: usize = 1_000_000;

/// The shortest pause between the sweeps of two folders of results.
const SWEEP_PAUSE: Duration = Duration::from_secs(5);

/// The number of folders that each sweep checks to find one that is due.
const FOLDERS: usize = 16;

/// How long a shutdown waits for the session to close.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// The client of one ensemble, with one session at a time.
pub(super) struct ZooKeeper {
    ensemble: Arc<Ensemble>,
    link: Link<Session>,
    downloads: Downloads,
    sweeping: Sweeping,
}

impl ZooKeeper {
    pub(super) fn new(ensemble: Ensemble) -> ZooKeeper {
        let ensemble = Arc::new(ensemble);
        let served = ensemble.clone();
        let begin = move |attempt| served.clone().start(attempt);
        ZooKeeper {
            link: Link::new(ensemble.target.to_string(), begin),
            sweeping: Sweeping::default(),
            ensemble,
            downloads: Downloads::default(),
        }
    }

    /// Waits for a connection, and returns a `Call` whose requests time out after `time`.
    async fn call(&self, time: Duration) -> Result<Call<'_>> {
        Ok(Call {
            connection: self.link.get_within(time).await?,
            time,
            ensemble: &self.ensemble,
            downloads: &self.downloads,
        })
    }

    /// Writes `entry` into a node, or deletes the node if `entry` is `None`.
    async fn change(
        &self,
        lock: &Lock<'_>,
        node: &Node,
        entry: Option<&Entry>,
    ) -> Result<Option<Node>> {
        if let Some(save) = lock.save {
            check_length(save.result)?;
        }

        let call = self.call(lock.timeout).await?;
        // Pin the connection during a renewal. Otherwise, a request with a shorter timeout could
        // retire it as silent, which would abort the renewal.
        let _pinned = entry
            .is_some_and(|entry| node.is_renewed_by(lock, entry))
            .then(|| call.connection.pins.count());
        call.write(entry, call.connection.change(lock, node, entry))
            .await
    }

    /// Reconnects whenever the connection closes, even if no call is running, because the session
    /// would expire without a connection.
    async fn stay_connected(&self) {
        loop {
            if let Ok(connection) = self.link.get().await {
                connection.closed().await;
            }
            sleep(Duration::from_millis(fastrand::u64(250..750))).await;
        }
    }

    /// Deletes expired results from randomly chosen folders. When a sweep finds nothing more to do,
    /// waits until the store has made enough writes to justify another sweep. Never returns.
    async fn sweep(&self) {
        loop {
            let numbers = (0..=u8::MAX).cycle().skip(fastrand::usize(..256));
            let folders: Vec<_> = numbers.take(FOLDERS).collect();
            let sweep = async {
                let Ok(connection) = self.link.get_within(SWEEP_PAUSE).await else {
                    // We couldn't connect, so report that there is more to sweep and try again.
                    return true;
                };
                connection.sweep(&folders).await.unwrap_or_else(|error| {
                    debug!(target: "distlock", %error, "failed to delete expired results");
                    false
                })
            };
            let has_more = self.sweeping.run(sweep).await;

            sleep(SWEEP_PAUSE).await;
            if !has_more {
                self.sweeping.earned(WRITES_PER_PAGE).await;
            }
        }
    }
}

/// Refuses a result that is too long for one request.
fn check_length(result: &str) -> Result<()> {
    if result.len() > MAX_RECORD_BYTES {
        return Err(StoreError::permanent(format!(
            "the record is too large to store in ZooKeeper; the limit is {MAX_RECORD_BYTES} bytes"
        )));
    }
    Ok(())
}

impl Service for ZooKeeper {
    const HAS_QUEUE: bool = true;
    const MAX_IN_FLIGHT: usize = 256;
    const MAX_RESULT_BYTES: usize = 512 << 10;

    async fn disconnect(&self, is_idle: impl Fn() -> bool + Send) {
        self.sweeping.wait().await;
        let Some(session) = self.ensemble.give_up_session(is_idle) else {
            return;
        };

        // Close our connection first. Otherwise, the server would close it when the session is
        // resumed below, and the client would reconnect automatically and could take the session
        // back before `closeSession` arrives.
        if let Some(Ok(connection)) = self.link.get().now_or_never() {
            connection.close();
        }

        // Close the session on a new thread, because the caller may not have a Tokio runtime.
        let (ended, has_ended) = oneshot::channel::<()>();
        let ensemble = self.ensemble.clone();
        // If the thread can't start or no reply arrives, the session expires after its timeout.
        let _ = task::start("distlock-zookeeper", async move {
            let _ = timeout(CLOSE_TIMEOUT, ensemble.end_session(session)).await;
            drop(ended);
        });
        let _ = has_ended.await;
    }

    fn check(&self, lock: &Lock<'_>) -> Result<(), Unsupported> {
        let session = self.ensemble.session_timeout;
        if lock.ttl + MARGIN <= session {
            return Ok(());
        }

        let reason = format!(
            "`ttl` can be at most {:?}, because a lock must expire before the ZooKeeper session \
             timeout of {session:?}; raise both `?session_timeout=` in the URL and the server's \
             `maxSessionTimeout` (in milliseconds), or lower `ttl`",
            session.saturating_sub(MARGIN)
        );
        Err(Unsupported {
            option: "ttl",
            reason,
        })
    }

    async fn connect(&self) -> Result<()> {
        self.link.get().await.map(drop)
    }

    /// Sends a multi with only a version check, which goes through the quorum like a write.
    async fn ping(&self, lock: &Lock<'_>) -> Result<()> {
        let call = self.call(lock.timeout).await?;
        let connection = &call.connection;

        let check = async {
            let mut writer = connection.client.new_multi_writer();
            writer.add_check_version(&connection.layout.results(), -1)?;
            Ok(writer.commit().await.map(drop)?)
        };
        call.send(check).await
    }

    fn retire_if_silent_for(&self, time: Duration) {
        self.link.retire_if_silent_for(time);
    }

    async fn read(&self, lock: &Lock<'_>) -> Result<View> {
        self.call(lock.timeout)
            .await?
            .view(lock, Follower::MayLag)
            .await
    }

    async fn create_first(&self, lock: &Lock<'_>, entry: &Entry) -> Result<First> {
        let mut call = self.call(lock.timeout).await?;
        let result_length = async |call: &Call<'_>| {
            if lock.idempotent {
                call.send(call.connection.result_length(lock.key)).await
            } else {
                Ok(None)
            }
        };

        // A multi can't test that the result is missing, so look it up before and after creating
        // the node. The first lookup lets a repeated call skip the writes. The second finds a
        // result that a holder saved in between.
        let mut bytes = result_length(&call).await;
        if bytes.as_ref().is_err_and(StoreError::is_interrupted) {
            // The connection may have died while it was idle.
            call = self.call(lock.timeout).await?;
            bytes = result_length(&call).await;
        }
        let bytes = bytes.map_err(StoreError::nothing_done)?;

        if let Some((result, _)) = call.download(lock.key, bytes).await? {
            return Ok(First::Found(View {
                result: Some(result),
                ..View::default()
            }));
        }

        let Some(node) = call
            .write(Some(entry), call.connection.create_first(lock.key, entry))
            .await?
        else {
            return self
                .read(lock)
                .await
                .map(First::Found)
                .map_err(StoreError::nothing_done);
        };

        // Our node now exists. Report any error as unanswered, so that the caller releases the
        // node.
        if result_length(&call)
            .await
            .map_err(StoreError::after_unanswered)?
            .is_none()
        {
            return Ok(First::Created(node));
        }

        // A holder saved a result between the two lookups, so read the key. Drop the `node`
        // variable first to keep this future small. The znode itself remains.
        drop(node);
        self.read(lock)
            .await
            .map(First::Found)
            .map_err(StoreError::after_unanswered)
    }

    async fn append(&self, lock: &Lock<'_>, entry: &Entry, seen: &View) -> Result<(bool, View)> {
        let call = self.call(lock.timeout).await?;
        call.write(
            Some(entry),
            call.connection
                .append(lock.key, entry, seen.container.is_some()),
        )
        .await?;

        let view = call.view(lock, Follower::UpToDate).await;
        Ok((true, view.map_err(StoreError::after_unanswered)?))
    }

    async fn update(&self, lock: &Lock<'_>, node: &Node, entry: &Entry) -> Result<Option<Node>> {
        // Check the session after the write, because the request may have reconnected and
        // discovered that the node's session had expired.
        Ok(self
            .change(lock, node, Some(entry))
            .await?
            .filter(|node| !self.is_orphaned(node)))
    }

    /// Skips the session check that `update` performs. The node still belongs to the session that
    /// created it, so our session doesn't have to outlive the node's ttl.
    async fn overwrite(&self, lock: &Lock<'_>, node: &Node, entry: &Entry) -> Result<bool> {
        let call = self.call(lock.timeout).await?;
        Ok(call
            .send(call.connection.change(lock, node, Some(entry)))
            .await?
            .is_some())
    }

    async fn remove(&self, lock: &Lock<'_>, node: &Node) -> Result<bool> {
        Ok(self.change(lock, node, None).await?.is_some())
    }

    async fn base(&self, time: Duration) -> Result<Option<StoredBase>> {
        let call = self.call(time).await?;
        let Session { client, layout, .. } = &**call.connection;

        let read = async {
            // A follower may lag behind the leader, so a `sync` goes before the read.
            match join(client.sync("/"), client.get_data(&layout.base())).await {
                (Ok(()), Err(Error::NoNode)) => Ok(None),
                (synced, found) => synced.and(found).map(Some),
            }
        };

        call.send(read)
            .await?
            .map(|(data, stat)| StoredBase::parse(&data, None, stat.version.to_string()))
            .transpose()
    }

    async fn set_base(&self, old: Option<&StoredBase>, new: Base, time: Duration) -> Result<bool> {
        let call = self.call(time).await?;
        let session = &call.connection;
        let path = session.layout.base();
        let data = new.value.to_string().into_bytes();

        let write = async {
            let written = match old.and_then(|old| old.version.parse().ok()) {
                Some(version) => session
                    .client
                    .set_data(&path, &data, Some(version))
                    .await
                    .map(drop),
                None => session
                    .client
                    .create(&path, &data, &session.options(CreateMode::Persistent))
                    .await
                    .map(drop),
            };
            match written {
                Err(Error::BadVersion | Error::NodeExists) => Ok(false),
                _ => written.map(|()| true),
            }
        };

        call.send(write).await
    }

    async fn forget(&self, lock: &Lock<'_>) -> Result<bool> {
        let call = self.call(lock.timeout).await?;
        call.send(call.connection.forget(lock)).await
    }

    async fn replace_result(
        &self,
        lock: &Lock<'_>,
        replacement: Replacement<'_>,
    ) -> Result<Replaced> {
        check_length(replacement.new)?;

        let call = self.call(lock.timeout).await?;
        call.send(call.connection.replace_result(lock.key, replacement))
            .await
    }

    async fn saved(&self, lock: &Lock<'_>) -> Result<Option<SavedResult>> {
        let call = self.call(lock.timeout).await?;
        let bytes = call.send(call.connection.result_length(lock.key)).await?;
        Ok(call
            .download(lock.key, bytes)
            .await?
            .map(|(_, saved)| saved))
    }

    async fn keys(&self, _: &str, _: &str, time: Duration) -> Result<Page<Listed>> {
        let call = self.call(time).await?;
        Ok((call.send(operator::keys(&call.connection)).await?, None))
    }

    /// Lists one folder of results per page. The cursor is the folder's number.
    async fn results(&self, _: &str, cursor: &str, time: Duration) -> Result<Page<String>> {
        let number: u8 = cursor.parse().unwrap_or_default();
        let call = self.call(time).await?;
        let keys = call
            .send(operator::results(&call.connection, number))
            .await?;
        Ok((keys, number.checked_add(1).map(|next| next.to_string())))
    }

    async fn diagnose(&self, time: Duration) -> Vec<Finding> {
        match self.link.get_within(time).await {
            Ok(connection) => operator::diagnose(&connection, &self.ensemble, time).await,
            Err(error) => Finding::of_connection(&error),
        }
    }

    /// Runs the watch on the connection's runtime, because the client crate's watcher panics if it
    /// is polled after that runtime has shut down.
    async fn watch(&self, lock: &Lock<'_>, wakeup: &Arc<Notify>) {
        let Ok(connection) = self.link.get_within(lock.timeout).await else {
            return;
        };

        let watching = connection.runtime.spawn(watch(
            connection.client.clone(),
            connection.layout.parent(lock.key),
            wakeup.clone(),
        ));
        let _task = Task::of(&watching);
        let _ = watching.await;
    }

    /// Always returns `true`. The server applies a session's requests in order, and never applies a
    /// request from an old connection once the session has moved.
    fn is_settled(&self, _: Time) -> bool {
        true
    }

    fn is_orphaned(&self, node: &Node) -> bool {
        node.session != self.ensemble.session_id()
    }

    fn charge(&self, key: &str, used: usize) -> Result<usize> {
        // 60 bytes cover a node's name, its sequence number and the length prefix of the path.
        let bytes = self.ensemble.layout.parent(key).len() + 60;
        let full = "this lock manager has too many held locks and waiting calls for one \
            ZooKeeper session; use shorter keys, which take up less space, or create an \
            additional lock manager";
        if used + bytes <= MAX_SESSION_BYTES {
            Ok(bytes)
        } else {
            Err(StoreError::permanent(full))
        }
    }

    fn sweeping(&self) -> &Sweeping {
        &self.sweeping
    }

    async fn maintain(&self) {
        join(self.stay_connected(), self.sweep()).await;
    }
}

/// A connection and a timeout, for the requests of one `Service` method.
struct Call<'a> {
    connection: Arc<Connection<Session>>,
    time: Duration,
    ensemble: &'a Ensemble,
    downloads: &'a Downloads,
}

impl Call<'_> {
    /// Reads the nodes of a key, and the result if the lock is idempotent.
    async fn view(&self, lock: &Lock<'_>, follower: Follower) -> Result<View> {
        let (view, bytes) = self.send(self.connection.read(lock, follower)).await?;
        Ok(View {
            result: self
                .download(lock.key, bytes)
                .await?
                .map(|(result, _)| result),
            ..view
        })
    }

    /// Reads a result that is `bytes` long, within the limit on concurrent downloads. Sends nothing
    /// if `bytes` is `None`, which means that the key has no result.
    async fn download(
        &self,
        key: &str,
        bytes: Option<usize>,
    ) -> Result<Option<(String, SavedResult)>> {
        let Some(bytes) = bytes else { return Ok(None) };
        let read = self.send(self.connection.result(key));
        boxed(self.downloads.run(bytes, self.time, read)).await
    }

    /// Sends a write. Writing a holder's `entry` returns `Ok` only if the session is guaranteed to
    /// last for the entry's whole ttl.
    async fn write<T>(
        &self,
        entry: Option<&Entry>,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T> {
        let session = &self.connection;
        let sent = Time::now();
        let ttl = entry
            .filter(|entry| entry.state == EntryState::Holds)
            .map(|entry| entry.ttl);

        if let Some(ttl) = ttl {
            session.check(ttl)?;
        }

        let written = self.send(request).await?;
        // Check that the session is still current, because another lock manager that shares this
        // store may be closing it.
        let is_current = || self.ensemble.session_id() == session.client.session_id().0;
        if ttl.is_none_or(|ttl| session.outlasts(sent, ttl) && is_current()) {
            return Ok(written);
        }

        // Force a reconnect, which renews the session directly at the leader.
        session.close();
        Err(StoreError::interrupted(format!(
            "{} hasn't recently confirmed that the session is alive, so the session might expire \
             before the lock does",
            session.name
        )))
    }

    /// Awaits a request within the timeout, and converts its error.
    async fn send<T>(&self, request: impl Future<Output = Result<T, Error>>) -> Result<T> {
        self.connection
            .within(self.time, request)
            .await?
            .map_err(|error| {
                // `NoNode` means that somebody deleted the root. Reconnecting recreates it.
                let lacks_root = error == Error::NoNode;
                let error = explain(error, &self.connection.name);
                // Close the connection so that a retry uses a new one. The connection's thread may
                // not have noticed the interruption yet.
                if lacks_root || error.is_interrupted() {
                    self.connection.close();
                }
                error
            })
    }
}

/// Notifies `wakeup` when the watch has begun, and when `parent` or one of its children is deleted.
/// Returns when the session's state changes.
async fn watch(client: Client, parent: String, wakeup: Arc<Notify>) -> Result<(), Error> {
    let mut watcher = client
        .watch(&parent, AddWatchMode::PersistentRecursive)
        .await?;
    wakeup.notify_one();

    loop {
        let event = watcher.changed().await;
        match event.event_type {
            EventType::Session => return Ok(()),
            EventType::NodeDeleted => wakeup.notify_one(),
            _ => {}
        }
    }
}
