//! A session on one connection.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::sleep;
use zookeeper_client::{Acls, Client, CreateMode, CreateOptions, Error, Stat};

use super::layout::Layout;
use super::liveness::{HEARTBEAT, Liveness, MARGIN};
use crate::clock::Time;
use crate::store::StoreError;
use crate::stores::coordination::Reply;
use crate::stores::coordination::link::Connection;

pub(super) struct Session {
    pub(super) client: Client,
    pub(super) runtime: Handle,
    has_login: bool,
    liveness: Mutex<Liveness>,
    /// The leader's time of the last write, in milliseconds, and when that was answered.
    clock: Mutex<(i64, Time)>,
}

impl Session {
    /// Its first write shows that the login works, tells the leader's time, and comes after all requests of an earlier connection.
    pub(super) async fn open(
        client: Client,
        connect_sent: Time,
        has_login: bool,
        layout: &Layout,
    ) -> Result<Session, Error> {
        let liveness = Mutex::new(Liveness::new(connect_sent, client.session_timeout()));
        let session = Session { client, runtime: Handle::current(), has_login, liveness, clock: Mutex::default() };
        let (client, results) = (&session.client, layout.results());
        let written = match client.set_data(&results, &[], None).await {
            Err(Error::NoNode) => {
                // Other applications may need the folders above the root.
                if let Some((above, _)) = layout.root.rsplit_once('/').filter(|(above, _)| !above.is_empty()) {
                    client.mkdir(above, &CreateMode::Persistent.with_acls(Acls::anyone_all())).await?;
                }
                client.mkdir(&results, &session.options(CreateMode::Persistent)).await?;
                client.set_data(&results, &[], None).await?
            }
            written => written?,
        };
        session.wrote(&written);
        Ok(session)
    }

    /// With a login, only that identity may use what distlock creates.
    pub(super) fn options(&self, mode: CreateMode) -> CreateOptions<'static> {
        mode.with_acls(if self.has_login { Acls::creator_all() } else { Acls::anyone_all() })
    }

    /// Returns when the leader can't be reached.
    pub(super) async fn send_heartbeats(connection: &Connection<Session>, time: Duration) {
        let session = &connection.client;
        loop {
            sleep(HEARTBEAT).await;
            let sent = Time::now();
            match connection.within(time, session.client.sync("/")).await {
                Ok(Ok(())) => {
                    session.liveness.lock().unwrap_or_else(PoisonError::into_inner).answered(sent, Time::now());
                }
                // A busy connection stays open, and a silent one is closed by now.
                Err(_) => {}
                Ok(Err(_)) => return,
            }
        }
    }

    /// Refuses a lock whose ttl is too long for the session that the server has granted.
    pub(super) fn check(&self, ttl: Duration) -> Reply<()> {
        let granted = self.client.session_timeout();
        if ttl + MARGIN <= granted {
            return Ok(());
        }
        Err(StoreError::permanent(format!(
            "ZooKeeper grants sessions of {granted:?}, and a ttl of {ttl:?} needs {MARGIN:?} more; raise its `maxSessionTimeout`, or lower the ttl"
        )))
    }

    /// Whether the session outlasts a lease that has begun at `sent`.
    pub(super) fn outlasts(&self, sent: Time, ttl: Duration) -> bool {
        self.liveness.lock().unwrap_or_else(PoisonError::into_inner).until() >= sent.saturating_add(ttl)
    }

    pub(super) fn wrote(&self, stat: &Stat) {
        *self.clock.lock().unwrap_or_else(PoisonError::into_inner) = (stat.mtime, Time::now());
    }

    /// How long ago a znode was written, by the leader's clock.
    pub(super) fn age(&self, stat: &Stat) -> Duration {
        let (then, answered) = *self.clock.lock().unwrap_or_else(PoisonError::into_inner);
        let since = i64::try_from(Time::now().saturating_since(answered).as_millis()).unwrap_or_default();
        Duration::from_millis((then + since - stat.mtime).try_into().unwrap_or_default())
    }
}
