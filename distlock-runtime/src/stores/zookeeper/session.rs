//! A session on one connection.

use std::sync::Arc;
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
use crate::clock::Time;
use crate::store::StoreError;
use crate::stores::Result;
use crate::stores::net::link::Connection;
use crate::sync::Mutex;

const MAX_HEARTBEATS: usize = 8;

pub(super) struct Session {
    pub(super) client: Client,
    pub(super) runtime: Handle,
    pub(super) batches: Arc<Batches>,
    pub(super) layout: Layout,
    has_login: bool,
    liveness: Mutex<Liveness>,
    /// The leader's time of the last write, in milliseconds, and when that was answered.
    clock: Mutex<(i64, Time)>,
}

impl Session {
    /// Its first write shows that the login works, tells the leader's time, and comes after all
    /// requests of an earlier connection.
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
            liveness,
            clock: Mutex::default(),
        };
        let client = &session.client;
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
            // A follower says so of a local session. Ours is too young to have expired.
            Err(Error::SessionExpired) if connect_sent.age() < client.session_timeout() / 2 => {
                Err(Error::UnexpectedErrorCode(EPHEMERAL_ON_LOCAL_SESSION))
            }
            tried => tried.map(|()| session),
        }
    }

    /// Creates an ephemeral znode, and deletes it in the same step. That makes a local session
    /// global, or shows that it can't become so.
    async fn try_ephemeral(&self, parent: &str) -> Result<(), Error> {
        let path = format!("{parent}/{}", self.client.session_id());
        let mut writer = self.client.new_multi_writer();
        writer.add_create(&path, &[], &self.options(CreateMode::Ephemeral))?;
        writer.add_delete(&path, None)?;
        writer.commit().await?;
        Ok(())
    }

    /// Creates the root with its folder of results. The server checks the right to create a znode
    /// before it sees that it exists, so this goes upwards only as far as znodes are missing.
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
            // Other applications may need the folders above the root.
            self.client
                .mkdir(above, &CreateMode::Persistent.with_acls(Acls::anyone_all()))
                .await?;
        }
        self.client.mkdir(&layout.results(), &options).await
    }

    /// With a login, only that identity may use what distlock creates.
    pub(super) fn options(&self, mode: CreateMode) -> CreateOptions<'static> {
        mode.with_acls(if self.has_login {
            Acls::creator_all()
        } else {
            Acls::anyone_all()
        })
    }

    /// Returns when the leader can't be reached. No heartbeat waits for an earlier one, so a slow
    /// server lags only by its latency.
    pub(super) async fn send_heartbeats(connection: &Connection<Session>, time: Duration) {
        let heartbeat = async |()| {
            let sent = Time::now();
            // After a timeout, a busy connection stays open, and a silent one is retired.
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

    /// Refuses a lock whose ttl is too long for the session that the server has granted.
    pub(super) fn check(&self, ttl: Duration) -> Result<()> {
        let granted = self.client.session_timeout();
        if ttl + MARGIN <= granted {
            return Ok(());
        }
        Err(StoreError::permanent(format!(
            "ZooKeeper grants sessions of {granted:?}, and a ttl of {ttl:?} needs {MARGIN:?} more; \
             raise its `maxSessionTimeout`, or lower the ttl"
        )))
    }

    /// Whether the session outlasts a lease that has begun at `sent`.
    pub(super) fn outlasts(&self, sent: Time, ttl: Duration) -> bool {
        self.liveness.lock().until() >= sent.saturating_add(ttl)
    }

    pub(super) fn wrote(&self, stat: &Stat) {
        *self.clock.lock() = (stat.mtime, Time::now());
    }

    /// How long ago a znode was written, by the leader's clock.
    pub(super) fn age(&self, stat: &Stat) -> Duration {
        let (then, answered) = *self.clock.lock();
        let since = i64::try_from(answered.age().as_millis()).unwrap_or_default();
        Duration::from_millis((then + since - stat.mtime).try_into().unwrap_or_default())
    }
}
