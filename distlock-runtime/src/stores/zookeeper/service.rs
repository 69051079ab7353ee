//! ZooKeeper as a coordination service.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use tokio::sync::Notify;
use tokio::time::sleep;
use tracing::debug;
use zookeeper_client::{AddWatchMode, Client, CreateMode, Error, EventType};

use super::connect::Ensemble;
use super::errors::explain;
use super::liveness::MARGIN;
use super::operator;
use super::session::Session;
use crate::clock::Time;
use crate::store::{Finding, Lock, SavedResult, StoreError, Unsupported};
use crate::stores::Result;
use crate::stores::coordination::{
    Base, Entry, EntryState, First, Listed, Node, Page, Service, StoredBase, View,
};
use crate::stores::downloads::Downloads;
use crate::stores::net::link::{Connection, Link, Task};
use crate::task;

/// The end of a session is one transaction with all its paths. Above 1 MB, the servers can't read
/// their own log.
const MAX_SESSION_BYTES: usize = 512 << 10;

/// A longer request makes the server close the connection.
const MAX_RECORD_BYTES: usize = 1_000_000;

/// The pause before the next folder of results is looked at.
const SWEEP_PAUSE: Duration = Duration::from_secs(5);

pub(super) struct ZooKeeper {
    ensemble: Arc<Ensemble>,
    link: Link<Session>,
    downloads: Downloads,
}

impl ZooKeeper {
    pub(super) fn new(ensemble: Ensemble) -> ZooKeeper {
        let ensemble = Arc::new(ensemble);
        let served = ensemble.clone();
        // Without a thread, the attempt is dropped, and its callers hear of that.
        let begin = move |attempt| {
            let _ = task::start("distlock-zookeeper", served.clone().serve(attempt));
        };
        ZooKeeper {
            link: Link::new(ensemble.target.to_string(), begin),
            ensemble,
            downloads: Downloads::default(),
        }
    }

    async fn call(&self, time: Duration) -> Result<Call<'_>> {
        Ok(Call {
            connection: self.link.get_within(time).await?,
            time,
            downloads: &self.downloads,
        })
    }

    async fn change(
        &self,
        lock: &Lock<'_>,
        node: &Node,
        entry: Option<&Entry>,
    ) -> Result<Option<Node>> {
        if lock
            .save
            .is_some_and(|save| save.result.len() > MAX_RECORD_BYTES)
        {
            return Err(StoreError::permanent(format!(
                "ZooKeeper takes records of up to {MAX_RECORD_BYTES} bytes"
            )));
        }
        let call = self.call(lock.timeout).await?;
        // A new connection would end the renewal, which has more time than the request that finds
        // this one silent.
        let _pinned = entry
            .is_some_and(|entry| node.is_renewed_by(lock, entry))
            .then(|| call.connection.pins.count());
        call.write(entry, call.connection.change(lock, node, entry))
            .await
    }

    /// A session lives only while it has a connection, also if no call needs one.
    async fn stay_connected(&self) {
        loop {
            if let Ok(connection) = self.link.get().await {
                connection.closed().await;
            }
            sleep(Duration::from_millis(fastrand::u64(250..750))).await;
        }
    }

    async fn sweep(&self) {
        for number in (0..=u8::MAX).cycle().skip(fastrand::usize(..256)) {
            if let Ok(connection) = self.link.get_within(SWEEP_PAUSE).await
                && let Err(error) = connection.sweep(number).await
            {
                debug!(target: "distlock", %error, "expired results were not deleted");
            }
            sleep(SWEEP_PAUSE).await;
        }
    }
}

impl Service for ZooKeeper {
    const HAS_QUEUE: bool = true;
    const MAX_IN_FLIGHT: usize = 256;
    const MAX_RESULT_BYTES: usize = 512 << 10;

    fn check(&self, lock: &Lock<'_>) -> Result<(), Unsupported> {
        let session = self.ensemble.session_timeout;
        if lock.ttl + MARGIN <= session {
            return Ok(());
        }
        let reason = format!(
            "a lock ends with its ZooKeeper session of {session:?}, so it can be at most {:?}; \
             raise `?session_timeout=` in the URL, and the server's `maxSessionTimeout`",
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

    /// A check goes through the quorum as a write does.
    async fn ping(&self, lock: &Lock<'_>) -> Result<()> {
        let call = self.call(lock.timeout).await?;
        let connection = &call.connection;
        let check = async {
            let mut writer = connection.client.new_multi_writer();
            writer.add_check_version(&connection.layout.results(), -1)?;
            Ok(writer.commit().await.map(drop)?)
        };
        let answer = call.send(check).await;
        if answer.is_err() && lock.is_of_holder && connection.is_silent_for(lock.timeout) {
            connection.retire();
        }
        answer
    }

    async fn read(&self, lock: &Lock<'_>) -> Result<View> {
        self.call(lock.timeout).await?.view(lock, false).await
    }

    async fn create_first(&self, lock: &Lock<'_>, entry: &Entry) -> Result<First> {
        let call = self.call(lock.timeout).await?;
        let result_length = async || {
            if lock.idempotent {
                call.send(call.connection.result_length(lock.key)).await
            } else {
                Ok(None)
            }
        };
        // A multi can't test that a result is missing. The look before it spares a repeated call
        // the writes.
        let bytes = result_length().await.map_err(StoreError::nothing_done)?;
        if let Some((result, _)) = call.download(lock.key, bytes).await? {
            return Ok(First::Found(View {
                result: Some(result),
                ..View::default()
            }));
        }
        let classify = match call
            .write(Some(entry), call.connection.create_first(lock.key, entry))
            .await?
        {
            Some(node)
                if result_length()
                    .await
                    .map_err(StoreError::after_unanswered)?
                    .is_none() =>
            {
                return Ok(First::Created(node));
            }
            Some(_) => StoreError::after_unanswered,
            None => StoreError::nothing_done,
        };
        self.read(lock).await.map(First::Found).map_err(classify)
    }

    async fn append(&self, lock: &Lock<'_>, entry: &Entry, seen: &View) -> Result<(bool, View)> {
        let call = self.call(lock.timeout).await?;
        call.write(
            Some(entry),
            call.connection
                .append(lock.key, entry, seen.container.is_some()),
        )
        .await?;
        let view = call.view(lock, true).await;
        Ok((true, view.map_err(StoreError::after_unanswered)?))
    }

    async fn update(&self, lock: &Lock<'_>, node: &Node, entry: &Entry) -> Result<Option<Node>> {
        // The session may have ended only with this connect.
        Ok(self
            .change(lock, node, Some(entry))
            .await?
            .filter(|node| !self.is_orphaned(node)))
    }

    /// The node stays one of its own session, so ours needn't outlast it.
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
        call.send(call.connection.forget(lock.key)).await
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

    /// Each page is one folder, and the cursor is its number.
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
            Err(error) => vec![Finding::error(
                "connection",
                error.to_string(),
                "check the network and the servers",
            )],
        }
    }

    /// The crate's watcher panics if it is polled after its connection's runtime has ended. So it
    /// runs there.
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

    /// A session's requests are carried out in their order, and none of a connection that it has
    /// left.
    fn is_settled(&self, _: Time) -> bool {
        true
    }

    fn is_orphaned(&self, node: &Node) -> bool {
        node.session != self.ensemble.session_id()
    }

    fn charge(&self, key: &str, used: usize) -> Result<usize> {
        // The name of a node, its sequence number and its length.
        let bytes = self.ensemble.layout.parent(key).len() + 60;
        let full = "this process has as many locks and waiters as one ZooKeeper session can have; \
            use shorter keys, or another lock manager";
        if used + bytes <= MAX_SESSION_BYTES {
            Ok(bytes)
        } else {
            Err(StoreError::permanent(full))
        }
    }

    async fn maintain(&self) {
        join(self.stay_connected(), self.sweep()).await;
    }
}

/// Requests on one connection, each within the same time.
struct Call<'a> {
    connection: Arc<Connection<Session>>,
    time: Duration,
    downloads: &'a Downloads,
}

impl Call<'_> {
    async fn view(&self, lock: &Lock<'_>, has_written: bool) -> Result<View> {
        let (view, bytes) = self.send(self.connection.read(lock, has_written)).await?;
        Ok(View {
            result: self
                .download(lock.key, bytes)
                .await?
                .map(|(result, _)| result),
            ..view
        })
    }

    /// Reads the result, if the server has one of some `bytes`.
    async fn download(
        &self,
        key: &str,
        bytes: Option<usize>,
    ) -> Result<Option<(String, SavedResult)>> {
        let Some(bytes) = bytes else { return Ok(None) };
        let read = self.send(self.connection.result(key));
        Box::pin(self.downloads.run(bytes, self.time, read)).await
    }

    /// Sends a write. One that begins a lease counts only if the session outlasts that.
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
        if ttl.is_none_or(|ttl| session.outlasts(sent, ttl)) {
            return Ok(written);
        }
        // A new connection renews the session at the leader.
        session.close();
        Err(StoreError::interrupted(format!(
            "{} hasn't confirmed the session lately",
            session.name
        )))
    }

    async fn send<T>(&self, request: impl Future<Output = Result<T, Error>>) -> Result<T> {
        self.connection
            .within(self.time, request)
            .await?
            .map_err(|error| {
                if error == Error::NoNode {
                    // Somebody has deleted the root. A new connection creates it.
                    self.connection.close();
                }
                explain(error, &self.connection.name)
            })
    }
}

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
            // Processes of earlier versions announce a result in this way.
            EventType::NodeDataChanged if event.path == parent => wakeup.notify_one(),
            _ => {}
        }
    }
}
