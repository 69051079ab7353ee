//! Opens connections that notice when their host name moves to a new address. Also defines the
//! *trials*, which are the checks that the new address must pass before we switch to it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use redis::{ConnectionInfo, RedisError};

use super::client::{Setup, with_login};
use super::link::{Link, establish};
use super::stream::{connect, over_tcp};
use crate::base::clock::MAX_TIMER;
use crate::base::erased::boxed;
use crate::builtin::net::dial;
use crate::builtin::net::names::{NameWatch, Trial};
use crate::builtin::redis::protocol::command::Command;
use crate::builtin::redis::protocol::errors::{explain_connect, is_unsupported};
use crate::builtin::{Credentials, Result};
use crate::store::{Cause, Lock};

/// Connects and logs in. The caller applies the timeout.
pub(crate) async fn open(
    info: &ConnectionInfo,
    setup: &Arc<Setup>,
    login: Option<&Credentials>,
) -> Result<Link, RedisError> {
    let trial = of_server(info, setup);
    let info = &with_login(info, login);
    connect(info, setup, trial, |stream, peer| {
        establish(stream, peer, info)
    })
    .await
}

/// Returns the check for a Redis server's new address. To pass, the server at that address must
/// accept our credentials and be writable.
pub(super) fn of_server(info: &ConnectionInfo, setup: &Arc<Setup>) -> Trial {
    let (info, setup) = (info.clone(), setup.clone());
    Arc::new(move |address| boxed(try_to_write(info.clone(), setup.clone(), address)))
}

/// Returns the check for a sentinel's new address. The sentinel there must know `service`.
pub(super) fn of_sentinel(info: &ConnectionInfo, setup: &Arc<Setup>, service: &str) -> Trial {
    let (info, setup) = (info.clone(), setup.clone());
    let query = Command::new("SENTINEL").arg("MASTER").arg(service);
    Arc::new(move |address| {
        let (info, setup, query) = (info.clone(), setup.clone(), query.clone());
        boxed(async move {
            let failed = |error| explain_connect(error, &address.to_string());
            let link = open_at(&info, &setup, address).await.map_err(failed)?;
            match link.send(&query, MAX_TIMER).await {
                // Tolerate an unsupported command, because a proxy that imitates a sentinel may not
                // implement it.
                Err(error) if !is_unsupported(&error) => Err(failed(error)),
                _ => Ok(()),
            }
        })
    })
}

/// Logs in at `address`, and sends a write that changes nothing.
async fn try_to_write(info: ConnectionInfo, setup: Arc<Setup>, address: SocketAddr) -> Result<()> {
    let failed = |error| explain_connect(error, &address.to_string());
    let info = with_login(&info, setup.config.credentials().await?.as_ref());
    let link = open_at(&info, &setup, address).await.map_err(failed)?;

    let lock = Lock::new("ping", "", Duration::ZERO);
    let name = setup.identity.name_of(&lock);

    // Don't test with `SET`. A server at `maxmemory` rejects `SET`, but can still renew and release
    // its existing locks.
    let write = if link.capabilities.has_scripts {
        Command::new("PEXPIRE").name(&name, ":ping").number(1)
    } else {
        Command::new("DELIFEQ").name(&name, ":ping").arg("")
    };

    match link.send(&write, MAX_TIMER).await {
        Ok(_) => Ok(()),
        // A redirect passes the trial, because any node of a working cluster lets us find the other
        // nodes.
        Err(error) if setup.in_cluster && error.redirect_node().is_some() => Ok(()),
        // Redis checks permissions before it checks whether it is a replica, so this error doesn't
        // reveal the server's role. Use the role from `HELLO` instead.
        Err(error) if is_unsupported(&error) => {
            let may_take_writes = setup.in_cluster || !link.capabilities.is_replica;
            Err(failed(error).because(may_take_writes.then_some(Cause::Forbidden)))
        }
        Err(error) => Err(failed(error)),
    }
}

async fn open_at(
    info: &ConnectionInfo,
    setup: &Setup,
    address: SocketAddr,
) -> Result<Link, RedisError> {
    let stream = over_tcp(dial::connect(address).await?, info, setup).await?;
    establish(stream, NameWatch::default(), info).await
}
