//! A session on one connection.
//!
//! This module performs the session's first writes, sends its heartbeats, and estimates the
//! leader's clock.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures_util::future::join;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::runtime::Handle;
use tokio::time::sleep;
use zookeeper_client::{Acls, Client, CreateMode, CreateOptions, Error, Stat};

use super::batches::Batches;
use super::errors::EPHEMERAL_ON_LOCAL_SESSION;
use super::layout::Layout;
use super::liveness::{HEARTBEAT, Liveness, MARGIN};
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::base::sync::Mutex;
use crate::builtin::Result;
use crate::builtin::net::link::{Connection, Task};
use crate::store::StoreError;

/// The limit on heartbeats in flight.
const MAX_HEARTBEATS: usize = 8;

/// The state of one connection. A session that moves to another server gets a new `Session`.
pub(super) struct Session {
    pub(super) client: Client,
    /// The runtime that drives the connection.
    pub(super) runtime: Handle,
    pub(super) batches: Arc<Batches>,
    pub(super) layout: Layout,
    has_login: bool,
    /// Set once we find that the root's ACL doesn't grant `DELETE`. Replacing a result then
    /// requires acquiring its key's lock.
    pub(super) lacks_delete_on_root: AtomicBool,
    liveness: Mutex<Liveness>,
    /// A sample of the leader's clock: the `mtime` of our last write in milliseconds, and when its
    /// reply arrived.
    clock: Mutex<(i64, Time)>,
}

impl Session {
    /// Prepares a new connection by sending an initial write, and creates the root if it is
    /// missing.
    ///
    /// The write verifies the login and samples the leader's clock. The server also orders this
    /// write after all requests from the session's earlier connections.
    pub(super) async fn open(
        client: Client,
        connect_sent: Time,
        has_login: bool,
        layout: Layout,
    ) -> Result<Session, Error> {
        let liveness = Mutex::new(Liveness::new(connect_sent, client.session_timeout()));
        let batches = Batches::new(client.clone(), Handle::current());
        let session = Session {
            client,
            runtime: Handle::current(),
            batches,
            layout,
            has_login,
            lacks_delete_on_root: false.into(),
            liveness,
            clock: Mutex::default(),
        };

        // Run `wake_server` in its own task. This function runs inside `handshake`, which treats
        // every wakeup as a reply from the server, and would be misled by `wake_server`'s timer.
        let client = &session.client;
        let _waking = Task::of(&session.runtime.spawn(boxed(wake_server(client.clone()))));

        let results = session.layout.results();
        let write = || {
            join(
                client.set_data(&results, &[], None),
                session.try_ephemeral(&results),
            )
        };
        let (written, tried) = match write().await {
            (Err(Error::NoNode), _) => {
                session.create_root().await?;
                write().await
            }
            answers => answers,
        };
        session.wrote(&written?);

        match tried {
            // A follower reports `SessionExpired` for a local session that can't be upgraded to a
            // global one. That must be the cause here, because our session is too young to have
            // expired.
            Err(Error::SessionExpired) if connect_sent.age() < client.session_timeout() / 2 => {
                Err(Error::UnexpectedErrorCode(EPHEMERAL_ON_LOCAL_SESSION))
            }
            tried => tried.map(|()| session),
        }
    }

    /// Creates an ephemeral znode, and deletes it in the same multi. This upgrades a local session
    /// to a global one, or fails if the server doesn't allow that.
    async fn try_ephemeral(&self, parent: &str) -> Result<(), Error> {
        let path = format!("{parent}/{}", self.client.session_id());
        let mut writer = self.client.new_multi_writer();
        writer.add_create(&path, &[], &self.options(CreateMode::Ephemeral))?;
        writer.add_delete(&path, None)?;

        writer.commit().await?;
        Ok(())
    }

    /// Creates the root and its folder of results.
    ///
    /// This starts with the deepest path, and moves up only while parents are missing. The server
    /// checks permissions before existence, so creating an ancestor could be denied even though it
    /// already exists.
    async fn create_root(&self) -> Result<(), Error> {
        let layout = &self.layout;
        let options = self.options(CreateMode::Persistent);
        let create = async |path: &str| match self.client.create(path, &[], &options).await {
            Ok(_) | Err(Error::NodeExists) => Ok(()),
            Err(error) => Err(error),
        };

        match create(&layout.results()).await {
            Err(Error::NoNode) => {}
            created => return created,
        }

        if create(&layout.root).await == Err(Error::NoNode)
            && let Some((above, _)) = layout.root.rsplit_once('/')
        {
            // Use an open ACL, because other applications may need the folders above the root.
            self.client
                .mkdir(above, &CreateMode::Persistent.with_acls(Acls::anyone_all()))
                .await?;
        }

        self.client.mkdir(&layout.results(), &options).await
    }

    /// Returns the options for a new znode. If the client is logged in, the ACL restricts access to
    /// the logged-in user.
    pub(super) fn options(&self, mode: CreateMode) -> CreateOptions<'static> {
        mode.with_acls(if self.has_login {
            Acls::creator_all()
        } else {
            Acls::anyone_all()
        })
    }

    /// Sends a `sync` to the leader every [`HEARTBEAT`], until one fails. Heartbeats are pipelined,
    /// so a slow server delays their confirmation only by its latency.
    pub(super) async fn send_heartbeats(connection: &Connection<Session>, time: Duration) {
        let heartbeat = async |()| {
            let sent = Time::now();
            // Ignore a timeout. `within` already retires a silent connection, and a connection that
            // is merely busy should stay open.
            if let Ok(answer) = connection.within(time, connection.client.sync("/")).await {
                answer?;
                connection.liveness.lock().answered(sent, Time::now());
            }
            Ok(())
        };

        let beats = stream::repeat(HEARTBEAT).then(sleep).map(Ok);
        let _: Result<(), Error> = beats
            .try_for_each_concurrent(MAX_HEARTBEATS, heartbeat)
            .await;
    }

    /// Fails if `ttl` is too long for the session timeout that the server has granted.
    pub(super) fn check(&self, ttl: Duration) -> Result<()> {
        let granted = self.client.session_timeout();
        if ttl + MARGIN <= granted {
            return Ok(());
        }

        Err(StoreError::permanent(format!(
            "ZooKeeper granted a session timeout of {granted:?}, but the timeout must be at least \
             {MARGIN:?} longer than the `ttl` of {ttl:?}; raise the server's `maxSessionTimeout` \
             (in milliseconds), or lower `ttl`"
        )))
    }

    /// Returns `true` if the session is guaranteed to outlive a lease of `ttl` that started at
    /// `sent`.
    pub(super) fn outlasts(&self, sent: Time, ttl: Duration) -> bool {
        self.liveness.lock().until() >= sent.saturating_add(ttl)
    }

    /// Samples the leader's clock from the stat of a write that has just been confirmed.
    pub(super) fn wrote(&self, stat: &Stat) {
        *self.clock.lock() = (stat.mtime, Time::now());
    }

    /// Returns how long ago a znode was written, by the leader's clock.
    pub(super) fn age(&self, stat: &Stat) -> Duration {
        let (then, answered) = *self.clock.lock();
        let since = i64::try_from(answered.age().as_millis()).unwrap_or_default();
        Duration::from_millis((then + since - stat.mtime).try_into().unwrap_or_default())
    }
}

/// Sends a read at each [`HEARTBEAT`], and never returns.
///
/// ZooKeeper 3.8.0 and some older versions can leave a write unanswered until they receive another
/// request (ZOOKEEPER-4537). These reads wake the server while a session is being opened. After
/// that, the heartbeats do.
async fn wake_server(client: Client) {
    loop {
        sleep(HEARTBEAT).await;
        // The client crate sends the request immediately, so the future doesn't need to be polled.
        drop(client.check_stat("/"));
    }
}
